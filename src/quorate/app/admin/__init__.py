"""What the command line asks of an app, and does to it."""
