"""The slots of this worker: activations, the life of a call, reminders and the outbox."""
