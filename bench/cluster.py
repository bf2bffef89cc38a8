"""Durable puts and linearizable reads of three nodes, next to the floor."""

from coordination.cluster import main

if __name__ == "__main__":
    main()
