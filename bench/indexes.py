"""Indexes: their cost in a call, searches, and builds."""

from components.indexes import main

if __name__ == "__main__":
    main()
