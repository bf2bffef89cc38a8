"""Benchmarks of single parts of a node: the log, the store and the Raft core."""
