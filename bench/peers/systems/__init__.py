"""The systems that `python -m bench peers` measures. A module imports its client library only when it is used."""

from peers.harness.contract import Peer
from peers.systems import consul, etcd, pysyncobj, quorate, redis, zookeeper

PEERS: list[Peer] = [
    *quorate.PEERS,
    etcd.Etcd(),
    zookeeper.ZooKeeper(),
    consul.Consul(),
    redis.Redis(),
    *pysyncobj.PEERS,
]

BY_ELECTION_TIMEOUT: dict[str, Peer] = {
    "Quorate, 150 ms (default)": quorate.OVER_SOCKETS,
    "etcd, 150 ms": etcd.QuickEtcd(),
    "ZooKeeper, 150 ms": zookeeper.QuickZooKeeper(),
    "PySyncObj, 150 ms": pysyncobj.QUICK,
    "Quorate, 1 s": quorate.PATIENT,
    "etcd, 1 s (default)": etcd.Etcd(),
    "Consul, 1 s": consul.Consul(),
    "PySyncObj, 400 ms (default)": pysyncobj.DEFAULT,
    "Consul, 5 s (default)": consul.DefaultConsul(),
    "ZooKeeper, 10 s (default)": zookeeper.ZooKeeper(),
}
"""The lines of `python -m bench elections`. Each names the shortest silence after which a leader is replaced."""

CONFIGURATIONS = {peer.name: peer for peer in [*PEERS, *BY_ELECTION_TIMEOUT.values()]}
