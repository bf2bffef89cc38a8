"""Calls of components, and the pauses when slots move."""

from components.app import main

if __name__ == "__main__":
    main()
