"""The same as `python -m bench latency`."""

from common.commands import main

if __name__ == "__main__":
    main("latency")
