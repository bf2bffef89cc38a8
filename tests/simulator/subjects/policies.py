"""Gives the steps and tasks of a story ``Retry(on=)`` and ``keep_late=True``.

A step with ``is_picky`` lists the errors that it retries, and where its plan says "give up", it raises another one.
The simulator has no threads. So a step with ``keep_late`` or ``is_plain`` is async. It ignores its timeout as a thread
does if Quorate is going to keep its outcome.
"""

from simulator.generating.features import Features
from simulator.stories.story import Story

SEEDS = range(600, 672, 3)
"""From the first of these seeds on, each third one has these options, unless its story has only queues."""
_NEEDS_DEADLINE = frozenset({"transaction", "emits", "acquires", "calls", "starts", "is_stubborn"})
"""With these options, a step uses Quorate itself, or is interrupted in its own way."""


def add_to(story):
    """Return the story with these options in some of its steps."""
    features = Features(f"{story.seed}/policies", {"moves": 1})
    for options in (node.options for node in story.nodes() if node.kind == "step"):
        if features.happens(0.5):
            options |= {"is_picky": True, "attempts": options.get("attempts", 3)}
            options.setdefault("plan", features.one_of(("give up",), ("fail", "give up"), ("fail",)))
        if features.happens(0.5) and _NEEDS_DEADLINE.isdisjoint(options) and "linger" not in options.get("plan", ()):
            options |= {"keep_late": True, "timeout": 0.2, "seconds": max(options.get("seconds", 0), 0.3)}
    return Story(story.workflows, story.events, **story.settings)
