"""Generates workflows from a seed, declares the app that runs them, and checks their promises under any fault."""

import asyncio
import functools
import logging
import random
from collections import Counter, defaultdict
from typing import NamedTuple

import msgspec

import quorate.app as q

HOUR = 3600.0
RETENTION = 24 * HOUR
MAIN = "lead"
"""The id of the main run. Its slot is the one that a joining worker takes."""
LEAVES = ("step", "step", "flaky", "call", "call", "nested", "flaky nested", "refused", "sleep")
OPTIONAL_FIELDS = ("color", "coupon", "weight")


class Node(NamedTuple):
    kind: str
    parts: tuple = ()
    is_undone: bool = False

    def __repr__(self):
        return self.kind + "*" * self.is_undone + (f"({', '.join(map(repr, self.parts))})" if self.parts else "")


class Plot:
    """One or two phases with a restart between them, and then a result, an error or a cancel."""

    def __init__(self, seed):
        self.seed, self._random = seed, random.Random(seed)
        self.ending = ("completed", "failed", "canceled")[seed % 3]
        self.phases = [Node("sequence", self._nodes(2, 3, 0)) for _ in range(self._random.choice((1, 1, 2)))]
        self.cancel_at = self._random.randint(1, 6) if self.ending == "canceled" else None
        """The number of the action at whose beginning the cancel is sent."""

    def _nodes(self, least, most, depth, is_child=False):
        return tuple(self._node(depth, is_child) for _ in range(self._random.randint(least, most)))

    def _node(self, depth, is_child):
        kinds = LEAVES + ("signal", "timed signal") * (not is_child)
        if depth < 2:
            kinds += ("gather", "race", "race", "loop", "sequence", "child") * (2 - depth)
        kind = self._random.choice(kinds)
        if kind in ("gather", "race", "sequence"):
            return Node(kind, self._nodes(2, 3, depth + 1, is_child))
        if kind in ("loop", "child"):
            return Node(kind, self._nodes(1, 1, depth + 1, is_child or kind == "child"))
        return Node(kind, (), kind in ("step", "call", "nested") and not is_child and self._random.random() < 0.6)

    def kinds(self):
        nodes = list(self.phases)
        for node in nodes:
            nodes += node.parts
        return {node.kind for node in nodes} | {self.ending} | ({"restart"} if len(self.phases) > 1 else set())

    def __str__(self):
        return f"plot {self.seed}: {' restart '.join(map(repr, self.phases))} {self.ending}"


class WorkflowChecker:
    """Sees what runs do, see and store. ``violations`` has the promises that were broken."""

    def __init__(self, plot):
        self.plot, self.violations = plot, []
        self.executions, self.ids = Counter(), {}
        self.recorded, self.seen = set(), {}
        self.histories = defaultdict(list)
        self.registered, self.undone = [], []
        """The compensations of the last pass of the main run, and those that have begun."""
        self.ending = None
        self.starts, self.interrupted, self.given_up = Counter(), set(), set()
        """The starts of each step's code that were not meant to fail, and the steps that got and deserved a cancel."""

    def expect(self, condition, violation):
        if not condition and violation not in self.violations:
            self.violations.append(violation)

    def acts(self, token):
        """A step or a call is running."""
        self.expect(token not in self.recorded, f"{token} ran again after its outcome was stored")
        if token.startswith("undo "):
            self.undone += [token] * (self.undone[-1:] != [token])
        else:
            self.expect(not self.undone or "/" in token, f"{token} ran after a compensation had begun")

    def sees(self, history, number, token, outcome):
        """A pass of a run has its next outcome, which every earlier pass must have had in the same place."""
        earlier = self.histories[history]
        earlier += [(token, outcome)] * (number == len(earlier))
        self.expect(earlier[number] == (token, outcome), f"a replay saw {token} {outcome} for {earlier[number]}")
        self.seen[token] = outcome

    def judge_steps(self):
        """Check what holds only if all faults were planned."""
        for token, count in self.starts.items():
            self.expect(count == 1, f"{token} started {count} times, although every move was planned")
        for token in self.interrupted - self.given_up:
            self.expect(False, f"{token} was interrupted, although every move was planned")

    def judge(self, ledgers):
        plot, tokens = self.plot, Counter(token for ledger in ledgers for token in ledger)
        self.expect(self.ending == plot.ending, f"the run has ended as {self.ending}, and not as {plot.ending}")
        for token, count in tokens.items():
            self.expect(count == 1, f"{token} took effect twice")
        for token, outcome in self.seen.items():
            if outcome in ("called", "refused"):
                self.expect(tokens[token] == (outcome == "called"), f"{token} was {outcome}, but the ledger disagrees")
        expected = self.registered[::-1] if plot.ending != "completed" else []
        self.expect(self.undone == expected, f"the compensations were {self.undone}, and not {expected}")
        for ledger in ledgers:
            for place, token in enumerate(ledger):
                self.expect(f"undo {token}" not in ledger[:place], f"{token} took effect after its compensation")
        phases = [self.histories[MAIN, phase] for phase in range(len(plot.phases))]
        signals = [outcome for history in phases for _, outcome in history if type(outcome) is int]
        self.expect(signals == list(range(len(signals))), f"the run has read the signals {signals}")


class Caller(logging.Handler):
    def emit(self, record):
        record.function()


_log = q.logger("tests.durable")
_log.addHandler(Caller())
_log.setLevel(logging.INFO)
_log.propagate = False


def once_durable(function):
    """Call a function when all outcomes that the running code has seen are durable, which q.logger waits for."""
    if q.is_replaying():
        function()
    else:
        _log.info("", extra={"function": function})


class Refusal(Exception):
    pass


def generate_type(name, rng, *fields):
    """Return a struct with some of the optional fields, in any order."""
    optional = rng.sample(OPTIONAL_FIELDS, rng.randint(0, len(OPTIONAL_FIELDS)))
    return msgspec.defstruct(name, [*fields, *((field, str, "") for field in optional)])


def declare(story, version=0, *, has_note=True):
    """Return a version of the app of a story, its workflow and its component. A token with a slash is a child's.

    Each version has other fields in the argument and the result of a step. Runs move between versions in both
    directions, so ``run`` gives a value only to the field ``note``, which an upgrade removes from all workers.
    """
    app, referee, plot, children = q.App("stories"), story.referee, story.plot, story.children
    app.error(Refusal)
    rng, note = random.Random(f"{plot.seed} {version}"), {"note": "fragile"} if has_note else {}
    Parcel = generate_type("Parcel", rng, ("size", int), *((name, str, "") for name in note))
    Receipt = generate_type("Receipt", rng, ("text", str))

    @app.sharded(slots=2)
    class Ledger(q.Component[str]):
        @q.call(idempotent=True)
        async def write(self, token: str, kind: str = "call") -> str:
            referee.acts(token)
            await story.act(f"call {token}", Ledger.at(self.key))
            if kind == "refused":
                raise Refusal
            if kind.endswith("nested"):
                await Ledger.at("inner").append(f"inner {token}")
                await story.pass_point(f"after inner {token}", story.worker_of(Ledger.at(self.key)))
            referee.acts(token)
            referee.executions[token] += 1
            if kind == "flaky nested" and referee.executions[token] == 1:
                raise ConnectionError(token)
            return await self.append(token)

        @q.call(idempotent=True)
        async def append(self, token: str) -> str:
            await self.state.put([*await self.tokens(), token])
            return "called"

        @q.read
        async def tokens(self) -> list[str]:
            return await self.state.get(list[str], default=[])

    @app.workflow(slots=2, retention=RETENTION)
    class Flow(q.Workflow[int, str]):
        number = q.Signal(int)
        never = q.Signal()

        async def run(self, phase: int) -> str:
            self.history, self.outcomes = (self.id, phase), 0
            if self.id != MAIN:
                await self.perform(children[self.id], f"{self.id}/")
                return self.id
            referee.registered = self.registered = []
            await self.perform(plot.phases[phase], str(phase))
            if phase + 1 < len(plot.phases):
                self.restart(phase + 1)
            if plot.ending == "failed":
                raise Refusal
            if plot.ending == "canceled":
                await self.never.wait()
            return self.id

        async def perform(self, node, token):
            paths = [
                (part, f"{token}.{number}") for number, part in enumerate(node.parts * (1 + (node.kind == "loop")))
            ]
            if node.kind in ("sequence", "loop"):
                for path in paths:
                    await self.perform(*path)
            elif node.kind == "gather":
                await asyncio.gather(*(self.perform(*path) for path in paths))
            elif node.kind == "race":
                tasks = [asyncio.create_task(self.perform(*path)) for path in paths]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in [task for task in tasks if not task.cancel()]:
                    task.result()
            else:
                outcome = await self.act(node, token)
                self.outcomes += 1
                once_durable(functools.partial(referee.sees, self.history, self.outcomes - 1, token, outcome))

        async def act(self, node, token):
            ledger = Ledger.at("ab"[len(token) // 2 % 2])
            parcel = Parcel(len(token), **note)
            if node.is_undone:
                method, *arguments = (self.step, parcel) if node.kind == "step" else (ledger.write,)
                self.on_failure(method, f"undo {token}", *arguments)
                self.registered.append(f"undo {token}")
            try:
                if node.kind in ("step", "flaky"):
                    return (await (self.step if node.kind == "step" else self.flaky_step)(token, parcel)).text
                if node.kind == "sleep":
                    await self.sleep(HOUR / 2)
                    return q.now().isoformat()
                if node.kind == "child":
                    children[token] = node.parts[0]
                    await Flow.at(token).start(0)
                    return await Flow.at(token).result()
                if node.kind.endswith("signal"):
                    return await self.number.wait(timeout=None if node.kind == "signal" else HOUR / 3)
                return await ledger.write(token, node.kind)
            except (Refusal, q.WaitTimeout) as error:
                return "refused" if isinstance(error, Refusal) else "timeout"
            except (asyncio.CancelledError, q.Canceled):
                if not q.is_replaying():  # an unload cancels the tasks too
                    referee.given_up.add(token)
                raise

        # Only a death may cost an attempt, so without one a step needs no spare attempts.
        @q.step(retry=q.Retry() if story.has_deaths else q.Retry(attempts=1))
        async def step(self, token: str, parcel: Parcel) -> Receipt:
            return await self.work(token, is_flaky=False)

        @q.step(retry=q.Retry() if story.has_deaths else q.Retry(attempts=2))
        async def flaky_step(self, token: str, parcel: Parcel) -> Receipt:
            return await self.work(token, is_flaky=True)

        async def work(self, token, is_flaky):
            referee.acts(token)
            referee.expect(referee.ids.setdefault(token, q.step_id()) == q.step_id(), f"{token} got another id")
            execution = referee.executions[token] = referee.executions[token] + 1
            must_fail = is_flaky and execution == 1
            if not must_fail:
                referee.starts[token] += 1
            try:
                await story.act(f"step {token}", Flow.at(self.id))
            except asyncio.CancelledError:
                referee.interrupted.add(token)
                raise
            if must_fail:
                raise ConnectionError(token)
            return Receipt(*[f"execution {execution}"] * len(Receipt.__struct_fields__))

    return app, Flow, Ledger
