"""Benchmarks of the hash ring and the other placements."""
