"""The outage after a leader or a lock holder fails."""

from coordination.failover import main

if __name__ == "__main__":
    main()
