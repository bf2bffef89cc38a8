"""Probes, backlog counts, the status of an app, metrics and traces."""
