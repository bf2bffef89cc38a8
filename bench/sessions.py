"""The cost of many idle sessions."""

from coordination.sessions import main

if __name__ == "__main__":
    main()
