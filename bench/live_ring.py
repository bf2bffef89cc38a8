"""A look-up in the ring of a group."""

from placement.live_ring import main

if __name__ == "__main__":
    main()
