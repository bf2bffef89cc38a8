"""Runs steps and calls, and holds their permits."""
