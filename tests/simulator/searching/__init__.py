"""Plays many seeds, shrinks failures, and chooses the seeds of the gate."""
