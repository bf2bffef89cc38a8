"""Bugs that are put into Quorate on purpose, to show that the laws find them."""
