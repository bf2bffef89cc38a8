"""Finds the seeds that catch old bugs.

Most seeds catch none of the rare ones. So all that are left are put back together, and only a seed that fails with them
is played again, with fewer and fewer. A bug counts as caught if its seed fails with it alone, and passes without it.
"""

import functools

from simulator import search
from simulator.generator import generate
from simulator.mutations import Mutation, MutationError, applied


def caught_by(mutations, seed):
    """Return the name of each mutation that a seed catches, with the first violation."""
    story = generate(seed)
    caught = {}
    for group in _groups(tuple(mutations)):
        caught |= _culprits(group, story)
    return {} if caught and search.violations_of(story) else caught


def _culprits(mutations, story):
    with applied(_together(mutations)):
        violations = search.violations_of(story)
    if not violations:
        return {}
    if len(mutations) == 1:
        return {mutations[0].name: violations[0]}
    middle = len(mutations) // 2
    return _culprits(mutations[:middle], story) | _culprits(mutations[middle:], story)


def _together(mutations):
    edits = dict.fromkeys(edit for mutation in mutations for edit in mutation.edits)
    return Mutation(" and ".join(mutation.name for mutation in mutations), "", "", tuple(edits))


@functools.lru_cache(maxsize=1)
def _groups(mutations):
    """Divide mutations so that no two of a group edit the same text."""
    groups = []
    for mutation in mutations:
        if group := next((group for group in groups if _fit([*group, mutation])), None):
            group.append(mutation)
        else:
            groups.append([mutation])
    return groups


def _fit(mutations):
    try:
        with applied(_together(mutations)):
            return True
    except MutationError:
        return False
