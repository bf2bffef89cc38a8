"""Benchmarks of single parts of a node: the log and the store."""
