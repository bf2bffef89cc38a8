"""Helpers that write output: text and JSON formats, tables, and logs."""
