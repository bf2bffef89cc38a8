"""The same as `python -m bench figures`."""

from common.commands import main

if __name__ == "__main__":
    main("figures")
