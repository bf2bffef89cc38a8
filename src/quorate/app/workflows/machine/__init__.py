"""Decides what a run does next, and carries that out."""
