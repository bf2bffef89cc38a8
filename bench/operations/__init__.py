"""Benchmarks for operators: memory, changes of members, and encryption."""
