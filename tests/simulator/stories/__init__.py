"""A story as plain data, and the program that it describes."""
