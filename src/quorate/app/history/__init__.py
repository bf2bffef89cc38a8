"""Bounds the *history* of an app, which is its ended runs, by erasing some before their retention has passed.

::

    early.py       ``min_retention``: watches how full the nodes are, and has the oldest runs erased
    oldest.py      reads ended runs from their index, in the order of their ends
    requests.py    asks the owner of some runs to erase them; ``quorate app runs erase`` does so too
    eraser.py      serves that request;  reminders.py: finds the reminder that would have erased a run later
    figures.py     how far history goes back, and how much room it takes

``workflows/journal/retention.py`` erases runs on time, and builds the commit of each erasure. For tasks,
``tasks/erasure.py`` does that.
"""
