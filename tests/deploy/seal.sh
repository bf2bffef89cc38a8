#!/usr/bin/env bash
# Process 1 of the box, in new namespaces: seal.sh WORK CHECKOUT CGROUP_HIERARCHY...
set -eu
[ $$ = 1 ]
mount --bind "$1/tools" "$1/tools"
cd "$1/tools"
mkdir -p src w old
mount --bind "$1" w
mount --bind -o ro "$2" src

# The kernel's settings are read-only, except those of the box's own network.
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys

mount -t tmpfs tmpfs sys/fs/cgroup
for hierarchy in "${@:3}"; do
    mkdir "sys/fs/cgroup/$hierarchy"
    case $hierarchy in
        unified) mount -t cgroup2 cgroup2 sys/fs/cgroup/unified ;;
        systemd) mount -t cgroup -o none,name=systemd cgroup sys/fs/cgroup/systemd ;;
        *) mount -t cgroup -o "$hierarchy" cgroup "sys/fs/cgroup/$hierarchy" ;;
    esac
done

mount -t tmpfs tmpfs run
mount -t tmpfs tmpfs dev
mkdir dev/pts dev/shm
cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev/
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx

echo nameserver 127.0.0.1 >etc/resolv.conf
echo 127.0.0.1 localhost box >etc/hosts
hostname box
ip link set lo up

pivot_root . old
cd /
hash -r
umount -l /old
mount --make-rshared /
echo sealed
# The box ends with everything in it when its owner closes the pipe or dies, and at the latest after three hours.
exec docker-init -- timeout 3h cat
