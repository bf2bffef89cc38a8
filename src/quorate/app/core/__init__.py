"""The compiled path of a call. ``_core.pyx`` has the map."""
