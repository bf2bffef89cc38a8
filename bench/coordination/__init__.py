"""Benchmarks of a running cluster: keys, replicated objects and growth."""
