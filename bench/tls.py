"""The cost of encryption."""

from operations.tls import main

if __name__ == "__main__":
    main()
