"""Serves the requests that callers, limits and operators send to runs, and executes the state machine's decisions."""
