"""The store with a million keys."""

from internals.store import main

if __name__ == "__main__":
    main()
