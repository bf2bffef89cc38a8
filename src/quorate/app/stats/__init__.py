"""Counters and recent errors, which the folders above write and ``health/`` reads."""
