"""The same as `python -m bench app`."""

from common.commands import main

if __name__ == "__main__":
    main("app")
