"""Visits every state that the founding of three nodes can reach, within bounds, by calling the real functions.

The network has every card that a node has ever shown. A node may read any of them at any time, or never, which covers
lost, late, repeated and reordered messages. Every timeout may end at once, so ballots compete in every order. A node
may crash before each of its steps, and then keeps only its record.
"""

import functools
import itertools
import pickle
from collections import deque
from random import Random
from typing import NamedTuple

from quorate.node.autopilot import bootstrap
from quorate.node.autopilot.documents import Card, Record

NAMES = "abc"
VIEWS = {
    "whole": {"a": ["abc"], "b": ["abc"], "c": ["abc"]},
    "ring": {"a": ["ab"], "b": ["bc"], "c": ["ac"]},
    "changing": {"a": ["ab", "ac", "abc"], "b": ["ab", "bc", "abc"], "c": ["ac", "bc", "abc"]},
}
"""What ``peers`` may yield for each node at each of its steps. Any two views share a node."""
TIMERS = ("_generator", "_progress", "_progress_at")
"""The attributes of a proposer that are not part of a state, because the search chooses their effects."""
CALM_SECONDS = 60
"""Without further faults, a founding must end within this time."""


class Bounds(NamedTuple):
    ballots: int
    views: str = "whole"
    """A key of VIEWS."""
    lost_disks: int = 0
    """A node that loses its disk returns with a new id. At least one disk must stay intact."""


class Node(NamedTuple):
    record: Record
    memory: bytes = b""
    """The attributes of its proposer. They are empty after a crash."""
    cards: frozenset[Card] = frozenset()
    """All that were ever shown at its address."""


class Violation(AssertionError):
    pass


def card_of(record, size):
    address = f"{record.name}:7400"
    return Card(
        record.id, record.name, address, size, may_found=True, promised=record.promised, accepted=record.accepted
    )


def proposer_with(memory, seed):
    proposer = bootstrap.Proposer(Random(repr(seed)))
    vars(proposer).update(pickle.loads(memory) if memory else {})
    return proposer


def describe(record):
    promised, accepted = record.promised, record.accepted
    text = f"{record.name} (id {record.id}) has promised {promised.round}.{promised.proposer}"
    if accepted is not None:
        text += f", accepted {accepted.cluster[:4]} in {accepted.ballot.round}.{accepted.ballot.proposer}"
    return text + (f", and founded {record.cluster[:4]}" if record.cluster else "")


class Search:
    """A state is the numbers of three nodes, the ballots and the disks that are used up, and the founded cluster."""

    def __init__(self, bounds):
        self.bounds = bounds
        self._views = VIEWS[bounds.views]
        self._size = min(map(len, self._views["a"]))
        self._nodes, self._numbers = [], {}
        self._parents = {}
        self._advance = functools.cache(self._advance)
        self._steps = functools.cache(self._steps)
        self._ends_in_calm = functools.cache(self._ends_in_calm)

    def run(self):
        """Return the number of states, and how many of them have a cluster. Raises Violation with a shortest story."""
        records = [Record(id, name) for id, name in enumerate(NAMES, 1)]
        first = (*(self._number(Node(record), record) for record in records), 0, 0, None)
        self._parents[first] = None
        queue = deque([first])
        while queue:
            state = queue.popleft()
            if state[-1] is None and not self._ends_in_calm(*(self._nodes[number][:2] for number in state[:3])):
                self._fail("the founding never ends, although no further fault happens", state)
            for following in self._following(state):
                if following not in self._parents:
                    self._parents[following] = state
                    queue.append(following)
        return len(self._parents), sum(state[-1] is not None for state in self._parents)

    def _following(self, state):
        *numbers, ballots, disks, founded = state
        for place, number in enumerate(numbers):
            before, after = numbers[:place], numbers[place + 1 :]
            old = self._nodes[number].record
            for changed, begins in self._steps(number, *(self._nodes[other].cards for other in before + after)):
                if ballots + begins > self.bounds.ballots:
                    continue
                new = self._nodes[changed].record
                cluster = (new.cluster, new.accepted.founders) if new.cluster else founded
                following = (*before, changed, *after, ballots + begins, disks, cluster)
                if founded not in (None, cluster):
                    self._fail("two clusters were founded", state, following)
                if new.promised < old.promised or (new.accepted or ()) < (old.accepted or ()):
                    self._fail("a node went back to an earlier ballot", state, following)
                yield following
            if disks < self.bounds.lost_disks:
                # The new id may be lower or higher than the others, which decides ties between ballots.
                for id in (-1 - disks, len(NAMES) + 1 + disks):
                    record = Record(id, old.name)
                    empty = self._number(self._nodes[number]._replace(memory=b""), record)
                    yield (*before, empty, *after, ballots, disks + 1, founded)

    def _steps(self, number, *cards_of_others):
        """Return what a node can become in one step of ``Newcomer``, and whether it begins a ballot by that step."""
        node = self._nodes[number]
        record, steps = node.record, set()
        if record.cluster:
            return steps
        known = {name: [] for name in NAMES} | {record.name: [card_of(record, self._size)]}
        for card in itertools.chain(*cards_of_others):
            if (accepted := bootstrap.accept(record, [card])) != record:
                steps.add((self._number(node, accepted), False))
            else:  # a node advances only with cards to which it has already responded
                known[card.name].append(card)
        for view, memory in itertools.product(self._views[record.name], {node.memory, b""}):
            for quorum in itertools.product(*(known[name] for name in view)):
                advanced, kept = self._advance(record, memory, tuple(sorted(quorum)))
                if advanced != record:
                    begins = advanced.promised != record.promised
                    steps.add((self._number(node._replace(memory=kept), advanced), begins))
        return steps

    def _advance(self, record, memory, quorum):
        proposer = proposer_with(memory, (record.promised, [card.id for card in quorum]))
        advanced = proposer.advance(record, quorum, 0.0)
        if advanced == record:
            advanced = proposer.advance(record, quorum, CALM_SECONDS)
        return advanced, pickle.dumps({name: value for name, value in vars(proposer).items() if name not in TIMERS})

    def _ends_in_calm(self, *nodes):
        """Return whether a cluster is founded if all three nodes read new cards from now on, and time passes."""
        records = [record for record, _ in nodes]
        proposers = [proposer_with(memory, record.id) for record, memory in nodes]
        now = 0.0
        while now < CALM_SECONDS:
            before = list(records)
            for place, proposer in enumerate(proposers):
                record, cards = records[place], sorted(card_of(one, self._size) for one in records)
                accepted = bootstrap.accept(record, [card for card in cards if card.id != record.id])
                records[place] = accepted if accepted != record else proposer.advance(record, cards, now)
                if records[place].cluster:
                    return True
            now += 0.1 if records != before else 1.0
        return False

    def _number(self, node, record):
        """Return the number of a node after it has stored and shown a record."""
        # The card of a node that has founded is left out, because others can only join its cluster.
        node = Node(record, b"" if record.cluster else node.memory, node.cards | {card_of(record, self._size)})
        if node not in self._numbers:
            self._numbers[node] = len(self._nodes)
            self._nodes.append(node)
        return self._numbers[node]

    def _fail(self, problem, state, *following):
        states = [state, *following]
        while (parent := self._parents[states[0]]) is not None:
            states.insert(0, parent)
        story = [
            describe(self._nodes[new].record)
            for before, after in itertools.pairwise(states)
            for old, new in zip(before[:3], after[:3], strict=True)
            if old != new
        ]
        raise Violation("\n".join([f"{problem}:", *story]))
