"""The same as `python -m bench latency`."""

import sys

from common.commands import main

if __name__ == "__main__":
    main("latency", *sys.argv[1:])
