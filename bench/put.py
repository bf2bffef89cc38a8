"""Where the time of one put goes, and what causes the slowest locks."""

from internals.put import main

if __name__ == "__main__":
    main()
