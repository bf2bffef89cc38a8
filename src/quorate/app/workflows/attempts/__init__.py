"""Makes the attempts at a run's steps and calls, and holds the permits that those attempts need."""
