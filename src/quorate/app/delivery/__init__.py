"""Stored work: reminders, messages and sweeps, from their due time to their verdict. Start with ``work.py``."""
