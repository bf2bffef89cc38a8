"""Gives each task and step of a story further parameters, whose defaults do not fit their annotations.

The parameters change stored bytes and derived ids, so these stories have seeds of their own.
"""

from simulator.stories.story import Story

SEEDS = range(7_000_000, 7_000_008)


def add_to(story):
    """Return the story with such parameters."""
    return Story(story.workflows, story.events, **story.settings | {"has_loose_defaults": True})
