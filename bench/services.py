"""Reading settings and picking service instances."""

from coordination.services import main

if __name__ == "__main__":
    main()
