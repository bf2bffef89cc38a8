"""Runs the code of a workflow against outcomes, without any I/O."""
