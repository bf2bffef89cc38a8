"""The slots of this worker, their activations and mailboxes, admission, and the life of a call."""
