"""Lets a test be a coroutine function."""

import asyncio
import functools


def in_event_loop(test):
    """Run a test in an event loop of its own, for at most a minute."""

    @functools.wraps(test)
    def run(**fixtures):
        asyncio.run(asyncio.wait_for(test(**fixtures), 60))

    return run
