"""Compare Quorate with etcd, ZooKeeper, Consul, Redis and PySyncObj. The same as `python bench/compare.py`."""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    # Only a script in bench/ can import the packages there.
    script = Path(__file__).resolve().parents[1] / "compare.py"
    os.execv(sys.executable, [sys.executable, str(script), *sys.argv[1:]])
