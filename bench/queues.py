"""The cost of a queue item while many consumers wait."""

from coordination.queues import main

if __name__ == "__main__":
    main()
