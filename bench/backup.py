"""Puts during a backup."""

from operations.backup import main

if __name__ == "__main__":
    main()
