"""Generates a story from a seed."""
