"""Helpers for child processes and signals."""
