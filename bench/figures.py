"""Regenerate all figures of the manual and the README."""

from common.figures import main

if __name__ == "__main__":
    main()
