"""The one place that states the version; read by the build, so it imports nothing."""

__version__ = "0.11.0"
OLDEST_MEMBER = "0.10.0"
"""Nodes of earlier releases are refused (node/native/transport/old_members.pxi, and `decode_status`)."""
