"""Encodes an app's values, checks that they decode unchanged, and converts them to and from JSON."""
