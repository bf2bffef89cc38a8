"""The cost of the console."""

from components.console import main

if __name__ == "__main__":
    main()
