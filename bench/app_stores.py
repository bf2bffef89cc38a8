"""Components with their state in PostgreSQL."""

from components.app_stores import main

if __name__ == "__main__":
    main()
