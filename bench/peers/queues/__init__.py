"""Task queues, for the parts `peers` and `steps` of `python -m bench tasks`."""
