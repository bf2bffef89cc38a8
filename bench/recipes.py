"""Uncontended locks and hand-overs."""

from coordination.selections import locks as main

if __name__ == "__main__":
    main()
