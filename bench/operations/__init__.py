"""Benchmarks for operators: idle cost, encryption, fairness between clients and backups."""
