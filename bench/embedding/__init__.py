"""Benchmarks of a node that shares its process with Python code."""
