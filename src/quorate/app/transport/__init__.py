"""Frames, connections and encryption between the processes of an app."""
