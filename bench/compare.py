"""Quorate next to etcd, ZooKeeper, Consul, Redis and PySyncObj."""

from peers.harness.runner import main

if __name__ == "__main__":
    main()
