"""Runs the test case (story) of each seed, and writes a readable report if it violates an invariant (a law)."""

import math

from simulator.generating.generator import generate
from simulator.laws.judge import Violation
from simulator.playing.play import Verdict, judge
from simulator.searching.shrinking import shrink
from simulator.stories.program import Program

DEFAULT_SEEDS = range(400)
"""The seeds that the tests play. ``selection.py`` divides them between the gate and the nightly stages."""
COMMAND = "tests/nightly/app_stories"
"""The script that replays a seed. The report of a failing seed shows how to call it."""
TRANSCRIPT_LINES_MAX = 80
"""The most lines of the transcript that a report shows."""
END_RULE = "a story comes to its end"
"""The rule that a story breaks if its process hangs or crashes."""


def violations_of(story):
    """Return all violations of a story. A hang or a crash of its process counts as a violation."""
    return _verdict_on(story).violations


def _verdict_on(story):
    try:
        return judge(story)
    except ChildProcessError as error:
        return Verdict([Violation("progress", END_RULE, str(error)[-2000:])], transcript=[], missed=[], counts={})


def first_failure(seeds):
    """Return the first seed whose story has a violation, together with that violation. Return None if all pass."""
    for seed in seeds:
        if violations := violations_of(generate(seed)):
            return seed, violations[0]
    return None


def shorten(story, violation, attempts_max=math.inf):
    """Return a shrunk copy of ``story`` that still breaks the rule that ``violation`` names."""

    def still_fails(candidate):
        return any(other.rule == violation.rule for other in violations_of(candidate))

    return shrink(story, still_fails, attempts_max)


def describe_story(story, command=""):
    """Return a readable report of a story: its program, its events, what happened, and the laws that it breaks."""
    verdict = _verdict_on(story)
    transcript = [line for line in verdict.transcript if line[0] >= 0 and not line[2].endswith(" s pass")]
    transcript_lines = [f"{time:10.3f} s  {name:<6} {text[:200]}" for time, name, text in transcript]
    if len(transcript_lines) > TRANSCRIPT_LINES_MAX:
        transcript_lines[TRANSCRIPT_LINES_MAX:] = [f"and {len(transcript_lines) - TRANSCRIPT_LINES_MAX} more lines"]
    violation_texts = list(map(str, verdict.violations))
    parts = {
        "The program": Program(story).source().strip("\n"),
        "The world": ", ".join(f"{name}={value!r}" for name, value in story.settings.items()) or "the default",
        "The events": "\n".join(map(str, story.events)) or "none",
        "The events that are too late, or whose cue does not come": "\n".join(map(str, verdict.missed)),
        "What happens": "\n".join(transcript_lines),
        "The broken laws": "\n".join(violation_texts[:5]) or "none",
        "To repeat it": command,
        "To keep it in test_found_faults.py": repr(story),
    }
    return "\n".join(f"## {title}\n\n{text}\n" for title, text in parts.items() if text)


def describe_failure(seed, violation, mutation="", *, attempts_max=math.inf):
    """Shrink the story of a failing seed with at most ``attempts_max`` candidates, and return a readable report."""
    story = shorten(generate(seed), violation, attempts_max)
    return describe_story(story, f"{COMMAND} tell {seed}" + f" --mutation {mutation}" * bool(mutation))
