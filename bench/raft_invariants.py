"""The cost of checking the invariants of the Raft core."""

from internals.raft_invariants import main

if __name__ == "__main__":
    main()
