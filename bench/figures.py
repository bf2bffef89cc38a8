"""The same as `python -m bench figures`."""

import sys

from common.commands import main

if __name__ == "__main__":
    main("figures", *sys.argv[1:])
