"""The harness of `bench/peers/run.py`: it starts each system, measures it and reports the results."""
