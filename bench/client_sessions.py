"""Durable puts through one session, without the public client. The same as `python bench/cluster.py --session`."""

import sys

from coordination.cluster import main

if __name__ == "__main__":
    sys.argv.append("--session")
    main()
