"""Settings as a live, typed copy of the keys with a prefix: ``client.mapping("config/")``.

::

    mapping.py    LiveMapping, the public class
    table.py      the values in effect, and those that are held back because they are invalid
    shapes.py     decodes values: plain ones, or any type that msgspec supports
    notation.py   numbers, durations and dates as people write them
    text.py       encodings, line ends and untyped values
    live.py       a value that changes, and an iterator over its changes
    follower.py   reads the keys with a prefix and follows their changes
    spawner.py    runs a flow in a thread or task of its own
    wakeup.py     an event that a flow can wait for

Like a recipe, the logic is written once, as flows over a backend. :mod:`quorate.services` uses the last four files too.
Importing this package loads none of them.
"""
