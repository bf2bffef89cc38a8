"""The same as `python -m bench call-cost`."""

import sys

from common.commands import main

if __name__ == "__main__":
    main("call-cost", *sys.argv[1:])
