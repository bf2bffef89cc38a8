"""Finds the seeds that catch the bugs of ``old_bugs.py``. A mutation is the code edit that puts one bug back.

Most seeds catch none of the rare bugs. So a seed's test case first runs with all given mutations at once, and the set
is bisected only if a check in ``laws/`` then fails. A bug counts as caught if the test case fails with only that bug's
mutation, and passes with no mutation.
"""

import functools

from simulator.bugs.mutations import Mutation, MutationError, applied
from simulator.generating.generator import generate
from simulator.searching import search


def caught_by(mutations, seed):
    """Return a dict from the name of each mutation that ``seed`` catches to the first violation the mutation causes."""
    story = generate(seed)
    violation_by_name = {}
    for group in _compatible_groups(tuple(mutations)):
        violation_by_name |= _bisect(group, story)
    return {} if violation_by_name and search.violations_of(story) else violation_by_name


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
