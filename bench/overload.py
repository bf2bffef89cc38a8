"""Successful calls and their latency against the offered load."""

from components.overload import main

if __name__ == "__main__":
    main()
