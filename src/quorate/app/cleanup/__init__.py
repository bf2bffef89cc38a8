"""Removes what is no longer needed: expired keys, erased rows, old results, and unused fields of heads."""
