"""The harness of `python -m bench peers`: it starts each system, measures it and reports the results."""
