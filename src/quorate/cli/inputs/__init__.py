"""Helpers that read user input: options, node settings, trailing commands, and text."""
