"""Carries the connections between processes through PostgreSQL, where a worker's port cannot be reached.

::

    stream.py   one connection: a local socket on one side, numbered packets on the other
    table.py    the table in which packets wait, and its statements
    line.py     the tunnel's own connection to the database
    tunnel.py   moves the packets of all streams of a process
    service.py  what only a worker does: create the table, look for callers, and clean up
    signs.py    signs of life that pass through the database; keepalives.py tests whether a proxy would fake them

The transport gets an ordinary socket, so greetings, encryption and flow control work as they do over TCP. Only
``transport/routes.py`` decides when to use the tunnel. Importing these files does not need asyncpg.
"""
