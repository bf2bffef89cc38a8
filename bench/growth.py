"""How costs grow with the size of a cluster and of its data."""

from coordination.growth import main

if __name__ == "__main__":
    main()
