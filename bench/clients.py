"""Puts and reads through the public client."""

from coordination.clients import main

if __name__ == "__main__":
    main()
