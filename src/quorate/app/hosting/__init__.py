"""The slots of this worker: activations, the life cycle of a call, reminders and the outbox."""
