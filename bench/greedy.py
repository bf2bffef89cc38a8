"""An honest client next to a greedy one."""

from operations.greedy import main

if __name__ == "__main__":
    main()
