"""What callers, limits and operators ask of runs."""
