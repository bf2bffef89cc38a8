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
