"""The one place that states the version; read by the build, so it imports nothing."""

__version__ = "0.10.0"
