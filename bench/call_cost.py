"""The same as `python -m bench call-cost`."""

from common.commands import main

if __name__ == "__main__":
    main("call-cost")
