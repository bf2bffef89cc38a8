#!/usr/bin/env bash
# Fill the current folder from Debian, conda-forge and PyPI, as this machine is set up to reach them. What is there stays.
set -euo pipefail
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Release: bookworm' | sed -n 1p)

debian() { # FOLDER RELEASE PACKAGE...
    [ ! -d "$1" ] || return 0
    rm -rf "$1.partial"
    mmdebstrap --quiet --variant=essential --mode=root --dpkgopt=force-unsafe-io --include="${*:3}" \
        --dpkgopt=path-exclude={/usr/share/{doc,locale}/,'*/libLLVM','*/llvmjit','*/bitcode'}\* \
        "$2" "$1.partial" ${mirror:+"$mirror"}
    mv "$1.partial" "$1"
}

add_python() { # FOLDER; in /usr/local, as in the official images
    [ ! -e "$1/usr/local/bin/python3" ] || return 0
    [ -e python/bin/python3 ] || micromamba create -q -y -p "$PWD/python" --relocate-prefix /usr/local \
        --override-channels -c conda-forge python=3.15 pip 'libstdcxx>=16'
    cp -a python/{bin,include,lib,share} "$1/usr/local"
}

base=(passwd tzdata netbase)
debian tools trixie docker.io docker-cli docker-buildx docker-compose containerd runc containernetworking-plugins \
    iproute2 iptables mount procps python3 busybox-static openssl curl
debian slim bookworm "${base[@]}"
debian full bookworm "${base[@]}" systemd systemd-sysv dbus sudo curl
add_python slim
add_python full
debian postgres bookworm postgresql-15

[ -e k8s/bin/helm ] || micromamba create -q -y -p "$PWD/k8s" --override-channels -c conda-forge \
    kubernetes-{server,node,client}=1.34 kubernetes-helm=4 etcd
pip download -q --dest wheels --python-version 3.15 --only-binary :all: setuptools cython click rich sortedcontainers \
    durationpy humanize webencodings \
    xxhash msgspec cronsim cryptography starlette uvicorn jinja2 prometheus-client asyncpg pydantic
