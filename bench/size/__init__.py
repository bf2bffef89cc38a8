"""`python -m bench size`: what an app costs as it gets more declarations and workers."""
