"""The same as `python -m bench balance`."""

from common.commands import main

if __name__ == "__main__":
    main("balance")
