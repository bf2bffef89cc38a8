"""The same as `python -m bench app`."""

import sys

from common.commands import main

if __name__ == "__main__":
    main("app", *sys.argv[1:])
