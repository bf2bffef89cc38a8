"""Members of a set of partitions in simulated time, and a judge of their laws. A seed repeats a run.

The members are the real flows over a real store. Their processes crash, pause, are cut off, leave and start again, with
clocks that drift and answers that come late. Their functions commit, raise, return, stop late or never stop. The laws:

1. A partition has at most one owner. Each has a higher token, begins at the last checkpoint, and alone can commit.
2. The shares differ by at most one. A join or an exit stops only the partitions that have to move.
3. A planned move waits for the function, up to ``stop_seconds``. After a lost lease, the function is told before the
   next owner begins. A function that raises is called again with a growing pause.
4. The partitions of a member with ``wait_for_restart`` wait for so long, and go back to it.
5. A process that only routes finds the owners, and another count is refused.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from quorate.backends.reply import Reply
from quorate.client.flow import Flow, Pause
from quorate.errors import QuorateError, Rejected
from quorate.recipes.calls import Caller
from quorate.recipes.partitioning.member import Member
from quorate.recipes.partitioning.plan import Plan
from quorate.recipes.partitioning.table import Table
from quorate.recipes.partitioning.tenure import PAUSE_SECONDS_MAX, PAUSE_SECONDS_MIN, Call, MemberOptions, Tenure
from quorate.recipes.partitions import start_routing
from quorate.testing.flows import Cancelled, FlowRig
from recipes.storm import seeded

LEASE = 4.0
STOP_SECONDS = 1.0
RESTART_SECONDS = 6.0
DRIFT = 0.09
"""Just within the tenth of its lease by which a client gives up early."""
CALM_SECONDS = 3 * LEASE + RESTART_SECONDS
"""Time enough for sessions to expire, for waits to end and for partitions to move."""
FAULTS = ("start", "start", "start", "leave", "crash", "cut", "heal", "heal", "pause", "resume", "resume", "lag")
HEAD_BYTES = 24
"""The head of a command, which its session fills in."""


class LawBroken(AssertionError):
    pass


def require(condition: object, law: int, message: str) -> None:
    if not condition:
        raise LawBroken(f"law {law}: {message}")


@dataclass
class Work:
    """A call of a member's function."""

    process: Process
    tenure: Tenure
    began_at: float
    pause_before: float = 0.0  # the least pause after the previous call of this tenure
    stopping_since: float = math.inf
    ended_at: float | None = None
    has_raised: bool = False
    was_canceled: bool = False


class Process(Caller):
    """A member, and its function."""

    def __init__(self, world: World, name: str, wait_for_restart: float) -> None:
        self.world, self.name, self.wait_for_restart = world, name, wait_for_restart
        self.client = world.rig.client(name, timeout=2.0, clock_rate=world.clock_rate())
        self.is_asyncio = world.random.random() < 0.5
        self.cancel_seconds = 1.0 if self.is_asyncio else 0.0
        self.is_leaving = False
        self.is_waking = False  # it has not had the time to notice what happened during its pause
        self.table = Table(self.client, "orders", world.count)
        write = self.client.backend.write

        def noted_write(command: bytes, *arguments: Any) -> Any:
            world.decided_at[command[HEAD_BYTES:]] = self.table.revision
            return write(command, *arguments)

        self.client.backend.write = noted_write
        options = MemberOptions(name, name.encode(), self, LEASE, STOP_SECONDS, wait_for_restart)
        self.member = Member(self.table, options, self)
        self.client.spawn(self._open(), "open")

    def _open(self) -> Flow[None]:
        try:
            yield from self.member.open(None)
        except QuorateError:
            self.leave()

    def leave(self) -> None:
        self.is_leaving = True
        with self.client.running():
            self.member.close()

    @property
    def is_gone(self) -> bool:
        return self.client.dead or self.member.closed.done

    def handle(self, tenure: Tenure) -> Tenure:
        return tenure

    def is_inside(self) -> bool:
        return False

    def start(self, tenure: Tenure) -> Call:
        ended: Reply[bool] = Reply()
        work = Work(self, tenure, self.world.rig.now)

        def call() -> Flow[None]:
            try:
                yield Pause(0.0)
                if not tenure.is_stopping():
                    self.world.judge_beginning(work)
                    yield from self._work(tenure)
            except QuorateError, Cancelled:
                work.has_raised = True
            work.ended_at = self.world.rig.now
            ended.set(not work.has_raised)

        def cancel() -> None:
            work.was_canceled = True
            if self.is_asyncio and not self.client.dead:
                self.client.backend.background.at(0.0, task.cancel)

        task = self.client.spawn(call(), tenure.label)
        return Call(ended, cancel)

    def _work(self, tenure: Tenure) -> Flow[None]:
        world, choices = self.world, self.world.random
        while not tenure.is_stopping():
            if world.is_calm:
                yield from tenure.waits.until(tenure.is_stopping)
                break
            if choices.random() < 0.1:
                raise Rejected("the function fails")
            yield from self._commit(tenure)
            if choices.random() < 0.02:
                return
            yield from tenure.waits.until(tenure.is_stopping, choices.uniform(0.5, 4.0))
        yield Pause(STOP_SECONDS * choices.choice((0.0, 0.5) if world.is_calm else (0.0, 0.0, 0.5, 3.0)))
        yield from self._commit(tenure)

    def _commit(self, tenure: Tenure) -> Flow[None]:
        return tenure.commit(b"%d %d" % (tenure.token, next(self.world.positions)), None)


class World:
    """One run. ``seen`` counts the situations that have come up."""

    def __init__(self, rig: FlowRig, seed: int, drift: float) -> None:
        self.rig, self.random, self.drift = rig, random.Random(seed), drift
        self.count = self.random.choice((1, 2, 5, 8, 12))
        self.seen: Counter[str] = Counter()
        self.positions = itertools.count()
        self.processes: list[Process] = []
        self.members: list[Member] = []  # of all processes, also those that are gone
        self.works: list[Work] = []
        self.is_calm = False
        self.decided_at: dict[bytes, int] = {}  # the revision of its table at which a member has sent a command
        self.router = Table(rig.client("router"), "orders", self.count)
        self._waits = {name: self.random.choice((0.0, 0.0, RESTART_SECONDS)) for name in "abcde"}
        self._latest: dict[int, Work] = {}
        self._checkpoints: dict[int, bytes | None] = dict.fromkeys(range(self.count))
        self._plan = self.router.plan
        self._gone: dict[int, tuple[float, int]] = {}  # the time and revision at which a planned session has ended
        rig.run(start_routing(self.router, 5.0), self.router.context)
        rig.on_apply = self._judge_command

    def clock_rate(self) -> float:
        return 1 + self.random.choice((-self.drift, 0.0, self.drift))

    def start(self, name: str, wait_for_restart: float) -> Process:
        self.processes.append(Process(self, name, wait_for_restart))
        self.members.append(self.processes[-1].member)
        return self.processes[-1]

    # Events

    def storm(self, steps: int) -> None:
        """Take random steps, some of which are faults."""
        for _ in range(steps):
            if self.random.random() < 0.04:
                self._cause_fault(self.random.choice(FAULTS))
            elif self.rig.step(self.random.randrange) is None:
                self._pass_time(0.5)
            self._judge_state()

    def _cause_fault(self, fault: str) -> None:
        self.processes = [process for process in self.processes if not process.is_gone]
        if fault == "start" or not self.processes:
            name = self.random.choice(list(self._waits))  # perhaps of a process that still runs
            if len(self.processes) < len(self._waits):
                self.start(name, self._waits[name])
            return
        process = self.random.choice(self.processes)
        client = process.client
        if fault == "leave" and client.runs:
            process.leave()
        elif fault == "crash":
            client.crash(seen=self.random.random() < 0.5, in_flight=self.random.random() < 0.5)
        elif fault == "cut" and client.runs:
            client.cut()
        elif fault == "heal" and client.cut_off and client.runs:
            client.heal()
        elif fault == "pause":
            client.stop()
            process.is_waking = True
        elif fault == "resume":
            client.go_on()
        elif fault == "lag":  # time passes while commands and answers are on their way
            end = self.rig.now + self.random.choice((0.4, 2.5))
            while self.rig.now < end:
                self._pass_time(end - self.rig.now + 1e-6)

    def _pass_time(self, most: float) -> None:
        following = self.rig.next_time()
        self.rig.advance(most if following is None else min(most, following - self.rig.now))
        for process in self.processes:
            process.is_waking &= not process.client.runs

    def wait(self, seconds: float) -> None:
        """Let time pass without faults."""
        end = self.rig.now + seconds
        for _ in range(1_000_000):
            if self.rig.step(self.random.randrange) is None:
                if self.rig.now >= end:
                    return
                self._pass_time(end - self.rig.now + 1e-6)
            self._judge_state()
        raise AssertionError("the members never come to rest")

    def calm_down(self) -> None:
        """End all faults, and check that the members come to even shares."""
        self.is_calm = True
        for process in self.processes:
            if not process.client.dead:
                process.client.go_on()
                process.client.heal()
        self.wait(CALM_SECONDS + PAUSE_SECONDS_MAX)
        self.processes = [process for process in self.processes if not process.is_gone]
        require(not any(process.is_leaving for process in self.processes), 3, "a member does not finish leaving")
        # A second process with the same name waits for it, and would replace the first one in the changes that follow.
        for process in self.processes:
            if process.member._incarnation is None:
                process.leave()
        self.wait(1.0)
        self.owners()
        for work in self._latest.values():
            require(not (work.has_raised and work.tenure.held()), 3, f"{work.tenure.label} is not called again")

    def change_members(self, changes: int) -> None:
        """Make single changes of the members, and count the partitions that stop."""
        for number in range(changes):
            before, calls = self.owners(), len(self.works)
            shares = Counter(before.values())
            members = [process for process in self.processes if not process.is_gone]
            if not members or self.random.random() < 0.5:
                self.start(f"new-{number}", self.random.choice((0.0, RESTART_SECONDS)))
                moves = self.count // (len(members) + 1)
            else:
                process = self.random.choice(members)
                process.leave() if self.random.random() < 0.5 else process.client.crash(seen=True)
                moves = shares[process.name] if len(members) > 1 else 0
                if process.wait_for_restart and self.random.random() < 0.7:
                    self.wait(RESTART_SECONDS / 2)
                    self.start(process.name, RESTART_SECONDS)
                    self.wait(CALM_SECONDS)
                    require(self.owners() == before, 4, f"{before} became {self.owners()} in a restart")
                    moves = shares[process.name]
                    self.seen["restart"] += 1
            self.wait(CALM_SECONDS)
            self.owners()
            require(len(self.works) - calls == moves, 2, f"{len(self.works) - calls} partitions began, not {moves}")

    # The judge

    def owners(self) -> dict[int, str]:
        """Return the owners of a world at rest, and judge their shares and what every process knows of them."""
        members = [process for process in self.processes if not process.is_gone]
        owners = {number: process.name for process in members for number in process.member.tenures}
        shares = [len(process.member.tenures) for process in members]
        require(not members or (sum(shares) == self.count and max(shares) - min(shares) <= 1), 2, f"shares {shares}")
        for table in self.router, *(process.table for process in members):
            routes = {number: owner.data.decode() for number, owner in enumerate(table.routes) if owner}
            require(routes == owners, 5, f"a process routes to {routes}, and the owners are {owners}")
        return owners

    def judge_other_count(self) -> None:
        client = self.rig.client("other count")
        with contextlib.suppress(Rejected):
            self.rig.run(start_routing(Table(client, "orders", self.count + 1), 5.0), client)
            require(False, 5, "another count was accepted")

    def _judge_state(self) -> None:
        held: set[int] = set()
        for process in self.processes:
            for number, tenure in process.member.tenures.items():
                if tenure.held() and not process.client.dead:
                    require(number not in held, 1, f"partition {number} has two owners")
                    held.add(number)
        for work in self._latest.values():
            if work.tenure.is_stopping():
                work.stopping_since = min(work.stopping_since, self.rig.now)

    def judge_beginning(self, work: Work) -> None:
        """Judge a call at the moment when the user's code would begin."""
        tenure, now = work.tenure, self.rig.now
        stored = self._checkpoints[tenure.number]
        require(tenure.checkpoint == stored, 1, f"{tenure.label} begins at {tenure.checkpoint}, not at {stored}")
        former, self._latest[tenure.number] = self._latest.get(tenure.number), work
        self.works.append(work)
        if former is None:
            return
        rate = former.process.client.clock_rate
        if former.tenure is tenure:
            require(former.has_raised, 3, f"{tenure.label} is called again, and has not raised")
            has_lasted = (former.ended_at - former.began_at) * rate > PAUSE_SECONDS_MAX / 2
            work.pause_before = min(max(0.0 if has_lasted else 2 * former.pause_before, PAUSE_SECONDS_MIN), 10.0)
            require((now - former.ended_at) * rate > work.pause_before - 1e-6, 3, "the pause does not grow")
            self.seen["call after a failure"] += 1
            return
        require(tenure.token > former.tenure.token, 1, f"the token of {tenure.label} has not grown")
        if former.ended_at is not None or former.process.client.dead:
            self.seen["move"] += 1
            return
        require(former.tenure.is_stopping() and not former.tenure.held(), 1, f"{tenure.label} has two owners")
        require(former.was_canceled or former.process.is_waking, 3, f"the last owner of {tenure.label} was not told")
        if former.tenure._session.held():
            require((now - former.stopping_since) * rate > STOP_SECONDS - 1e-6, 3, "a planned move has not waited")
        self.seen["late function" if former.tenure._session.held() else "lost lease"] += 1

    def _judge_command(self, command: bytes, result: Any) -> None:
        reader, keys = self.rig.store.reader, self.router
        for number, former in self._checkpoints.items():
            row = reader.get(keys.checkpoint_key(number))
            if row is not None and row.value != former:
                claim, self._checkpoints[number] = reader.get(keys.claim_key(number)), row.value
                is_owner = claim is not None and claim.create_revision == int(row.value.split()[0])
                require(is_owner, 1, f"a former owner of partition {number} has committed")
        row = reader.get(keys.plan_key)
        if row is not None and row.mod_revision == result.revision:
            self._judge_plan(Plan.decode(row.value, self.count), self.decided_at[command[HEAD_BYTES:]])
        for name, seat in self._plan.seats.items():
            row = reader.get(keys.member_key(name))
            if row is None or row.session != seat.session:
                self._gone.setdefault(seat.session, (self.rig.now, reader.revision))

    def _judge_plan(self, plan: Plan, decided_at: int) -> None:
        former, self._plan = self._plan, plan
        for name, seat in former.seats.items():
            gone_at, revision = self._gone.get(seat.session, (math.inf, math.inf))
            has_returned = plan.seats.get(name, seat) != seat
            # A plan that was on its way when the member went is like one from just before.
            if revision <= decided_at and (self.rig.now - gone_at) * (1 + self.drift) < seat.wait_for_restart:
                kept = all(new == name for old, new in zip(former.owners, plan.owners, strict=True) if old == name)
                require(kept or has_returned, 4, f"the partitions of {name} have not waited")
                self.seen["plan during a wait"] += 1
        shares = [plan.owners.count(name) for name, seat in plan.seats.items() if not self._may_be_awaited(seat)]
        require(not shares or max(shares) - min(shares) <= 1, 2, f"a plan has the shares {shares}")

    def _may_be_awaited(self, seat: Any) -> bool:
        return bool(seat.wait_for_restart) and self.rig.store.reader.session(seat.session) is None


@contextlib.contextmanager
def simulated_world(seed: int, drift: float = DRIFT) -> Iterator[World]:
    with seeded(seed), FlowRig() as rig:
        world = World(rig, seed, drift)
        try:
            yield world
        except LawBroken:
            if not rig.errors:  # a law that was broken inside a flow came first
                raise
        finally:
            for member in world.members:
                member.closed.set(None)  # or the end of the interpreter would wait for it


def simulate(seed: int, steps: int = 1500, drift: float = DRIFT) -> Counter[str]:
    """Run one seed, and return the situations that have come up. Raises LawBroken."""
    with simulated_world(seed, drift) as world:
        world.storm(steps)
        world.calm_down()
        world.change_members(4)
        world.judge_other_count()
    return world.seen
