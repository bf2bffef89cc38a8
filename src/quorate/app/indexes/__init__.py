"""Builds the indexes of components, and answers queries."""
