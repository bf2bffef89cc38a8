"""Finds the seeds that catch the bugs of ``old_bugs.py``. A mutation is the code edit that puts one bug back.

Most seeds catch none of the rare bugs. So a seed is first played with all given mutations at once, and the set is
bisected only if a law is then broken. A bug counts as caught if the seed fails with its mutation alone, and passes
without it.
"""

import functools

from simulator import search
from simulator.generator import generate
from simulator.mutations import Mutation, MutationError, applied


def caught_by(mutations, seed):
    """Return the first violation for each mutation that a seed catches, by the mutation's name."""
    story = generate(seed)
    caught = {}
    for group in _compatible_groups(tuple(mutations)):
        caught |= _bisect(group, story)
    return {} if caught and search.violations_of(story) else caught


def _bisect(mutations, story):
    with applied(_combine(mutations)):
        violations = search.violations_of(story)
    if not violations:
        return {}
    if len(mutations) == 1:
        return {mutations[0].name: violations[0]}
    middle = len(mutations) // 2
    return _bisect(mutations[:middle], story) | _bisect(mutations[middle:], story)


def _combine(mutations):
    edits = dict.fromkeys(edit for mutation in mutations for edit in mutation.edits)
    return Mutation(" and ".join(mutation.name for mutation in mutations), "", "", tuple(edits))


@functools.lru_cache(maxsize=1)
def _compatible_groups(mutations):
    """Divide mutations into groups in which no two edit the same text."""
    groups = []
    for mutation in mutations:
        if group := next((group for group in groups if _can_combine([*group, mutation])), None):
            group.append(mutation)
        else:
            groups.append([mutation])
    return groups


def _can_combine(mutations):
    try:
        with applied(_combine(mutations)):
            return True
    except MutationError:
        return False
