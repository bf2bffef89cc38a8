"""The cost of metrics and middleware."""

from components.app_extensions import main

if __name__ == "__main__":
    main()
