"""How even the placements are, and how many keys move."""

from placement.balance import main

if __name__ == "__main__":
    main()
