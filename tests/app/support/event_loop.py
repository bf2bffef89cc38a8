"""Lets a test be a coroutine function."""

import asyncio
import functools

LONGEST_WAIT = 300.0
"""After this time a test is taken to hang. The longest tests take 40 seconds beside others on two cores."""


def in_event_loop(test):
    """Run a test in an event loop of its own."""

    @functools.wraps(test)
    def run(**fixtures):
        asyncio.run(asyncio.wait_for(test(**fixtures), LONGEST_WAIT))

    return run
