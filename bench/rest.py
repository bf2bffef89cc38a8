"""The cost of an idle cluster."""

from operations.rest import main

if __name__ == "__main__":
    main()
