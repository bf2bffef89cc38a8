"""Keeps hidden values and passwords out of error reports.

* ``frames.py``: which frames of a traceback are Quorate's, and how their variables are removed.
* ``sentry.py``: the same for Sentry's events, which also have SQL parameters.
* ``exits.py``: applies both where an error leaves Quorate, for a caller or for the log.
"""
