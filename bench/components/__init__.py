"""Benchmarks of quorate.app."""
