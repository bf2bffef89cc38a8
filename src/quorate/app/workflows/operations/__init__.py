"""The operations that callers, limits and operators perform on runs."""
