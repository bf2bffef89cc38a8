"""The same as `python -m bench balance`."""

import sys

from common.commands import main

if __name__ == "__main__":
    main("balance", *sys.argv[1:])
