"""Outgoing calls: references, routing and retries."""
