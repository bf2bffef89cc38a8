"""Runs the code of a workflow and feeds it the outcomes of its steps, without any I/O."""
