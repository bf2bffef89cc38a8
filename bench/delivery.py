"""Messages and reminders beside slow, absent and failing receivers."""

from components.delivery import main

if __name__ == "__main__":
    main()
