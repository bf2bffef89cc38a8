"""Helpers for data on disk: the directory of ``quorate up``, backups, and offline recovery."""
