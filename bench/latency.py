"""Percentiles of calls that arrive at a fixed rate, with many active keys."""

from components.latency import main

if __name__ == "__main__":
    main()
