#!/usr/bin/env bash
# Inside the box: start a control plane, and the machines m1 to m3, each a kubelet with its own containerd.
set -eu
[ "$(cat /proc/sys/kernel/hostname)" = box ]
mkdir -p /run/{kube,containerd} /var/lib/kubelet /etc/cni/net.d
cd /run/kube
start() { setsid "${@:2}" </dev/null >"/w/state/log/$1" 2>&1 & }

# A kubelet reads the kernel's log and writes these settings, so it gets an empty log and private copies.
mkfifo /dev/kmsg
start kmsg sh -c 'exec sleep infinity 3<>/dev/kmsg'
for setting in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}; do
    cat /proc/sys/$setting >${setting##*/}
    mount --bind ${setting##*/} /proc/sys/$setting
done

# The pods of all machines share one bridge. Each new pod gets a new address.
ip link add pods address 02:00:00:00:00:01 up type bridge
ip address add 10.77.0.1/16 dev pods
cat > /etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "ipam": {"type": "host-local",
 "dataDir": "/run/kube/addresses", "ranges": [[{"subnet": "10.77.0.0/16", "rangeStart": "10.77.1.1"}]]}}]}
END

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert \
    -subj /CN=box -addext subjectAltName=IP:10.77.0.1
openssl rand -hex 16 >token
echo "$(cat token),admin,1,system:masters" >tokens
kubectl config set-cluster box --server https://10.77.0.1:6443 --certificate-authority cert
kubectl config set-credentials admin --token "$(cat token)"
kubectl config set-context box --cluster box --user admin
kubectl config use-context box

start etcd etcd --data-dir etcd
# conda-forge's etcd is too old for the watch cache.
start api kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 10.77.0.1 --advertise-address 10.77.0.1 \
    --tls-cert-file cert --tls-private-key-file key --token-auth-file tokens --service-cluster-ip-range 10.78.0.0/24 \
    --service-account-key-file cert --service-account-signing-key-file key --service-account-issuer box \
    --kubelet-preferred-address-types InternalIP --enable-priority-and-fairness=false --watch-cache=false
until kubectl get --raw /readyz; do sleep 2; done
start controllers kube-controller-manager --kubeconfig config --leader-elect=false --secure-port 0 --root-ca-file cert
start scheduler kube-scheduler --kubeconfig config --leader-elect=false --secure-port 0
start addons python3 /src/tests/deploy/addons.py

for n in 1 2 3; do
    disk=/w/state/m$n
    mkdir -p $disk/{kubelet,log}
    for hierarchy in /sys/fs/cgroup/*; do mkdir "$hierarchy/m$n"; done
    echo 3072 >/sys/fs/cgroup/cpu/m$n/cpu.shares # pods come before the control plane
    for file in cpuset.{cpus,mems}; do cat /sys/fs/cgroup/cpuset/$file >/sys/fs/cgroup/cpuset/m$n/$file; done
    cat > m$n.toml <<END
version = 2
root = "$disk/containerd"
state = "/run/kube/m$n"
grpc.address = "/run/kube/m$n.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "example.org/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
END
    cat > m$n.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/kube/m$n.sock
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
port: 1026$n
healthzPort: 0
oomScoreAdj: 0
cgroupRoot: /m$n
clusterDNS: [10.77.0.1]
clusterDomain: cluster.local
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
END
    start m$n unshare --mount sh -ec "
        mount --bind $disk/kubelet /var/lib/kubelet
        mount --bind $disk/log /var/log
        mount --make-rshared /
        containerd -c m$n.toml &
        until [ -S m$n.sock ]; do sleep 1; done
        exec kubelet --config m$n.yaml --kubeconfig config --hostname-override m$n --node-ip 10.77.0.1 \
            --housekeeping-interval 60s"
done
until kubectl wait --for=condition=Ready node m1 m2 m3; do sleep 2; done
