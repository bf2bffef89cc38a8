"""The outage after a leader or a lock holder fails."""

from coordination.selections import failover as main

if __name__ == "__main__":
    main()
