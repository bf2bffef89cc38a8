"""What the manual and the README publish: which commands measure it, and the rules for a figure."""
