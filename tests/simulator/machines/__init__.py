"""Simulated time, processes, network and stores."""
