"""Benchmarks of a running cluster: keys, locks, sessions, services, failover and growth."""
