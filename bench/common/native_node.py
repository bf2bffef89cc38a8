"""A node that runs until its standard input ends. `nodes.py` starts this script."""

import json
import sys

from quorate.config import RaftConfig
from quorate.node.node import NativeNode


def main() -> None:
    node_id, rows, folder, timing = json.loads(sys.argv[1])
    members = {number: (name, address) for number, name, address in rows}
    name = members[node_id][0]
    with NativeNode(name, node_id, members, data_dir=f"{folder}/{node_id}", config=RaftConfig(**timing)):
        sys.stdin.read()


if __name__ == "__main__":
    main()
