"""Uncontended locks and hand-overs."""

from coordination.recipes import main

if __name__ == "__main__":
    main()
