"""The log next to a plain loop of write and fdatasync; replay; snapshots."""

from internals.storage import main

if __name__ == "__main__":
    main()
