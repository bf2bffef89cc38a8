"""Plays a story on real workers in the simulated world."""
