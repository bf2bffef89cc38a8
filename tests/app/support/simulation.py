"""Workers in simulated time: the worker's own asyncio code over a real store, one step at a time. One seed, one run.

``tests/nightly/workers FIRST COUNT`` runs many seeds.

Each worker has an event loop of its own, so that it can be paused, killed and cut off like a process. What the code
awaits of the cluster is a flow of a :class:`quorate.testing.flows.FlowRig`, which applies commands, loses answers and
ends sessions as the seed says. Calls go from a caller's table straight to the host of a worker, and may be lost too.
"""

from __future__ import annotations

import asyncio
import logging
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

import quorate.app as q
from app.support.placement_checker import PlacementChecker, value_of
from quorate.api.aio_client import Client
from quorate.api.core import Core
from quorate.app.calling.caller import HAND_OVER_SECONDS
from quorate.app.cleanup.sweeps import Sweeps
from quorate.app.core._core import Deadlines
from quorate.app.core.records.failures import MovedTo
from quorate.app.core.records.slots import Slot
from quorate.app.core.records.wire import Call, Failure, HandOver, Message, Reply
from quorate.app.delivery.dispatcher import Dispatcher
from quorate.app.delivery.inbox import Inbox
from quorate.app.delivery.poison import PoisonDetector
from quorate.app.delivery.reminders import Reminders
from quorate.app.model.clock import Clock
from quorate.app.model.context import Runtime
from quorate.app.placement.membership import Membership
from quorate.app.placement.table import Worker
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.host import Host
from quorate.app.runtime.tasks import Tasks
from quorate.app.state.key import Storage
from quorate.app.stats.problems import Problems
from quorate.app.stores.cluster import ClusterStore
from quorate.client.outcomes import checked
from quorate.errors import ConnectionLost, QuorateError
from quorate.testing.flows import Cancelled, FlowClient, FlowRig, FlowTask

TTL = 2.0
FREE_SECONDS_MAX = 10.0
"""How long a slot may have no owner while a worker runs undisturbed: sessions expire, and a write is tried again."""
CALM_STEPS_MAX = 200_000


class SimLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock is the rig's, run one pass at a time."""

    def __init__(self, rig: FlowRig) -> None:
        self._rig = rig
        super().__init__()
        self.set_exception_handler(self._failed)
        self.errors: list[BaseException] = []

    def _failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if error is not None and not isinstance(error, (Cancelled, QuorateError)):
            self.errors.append(error)

    def time(self) -> float:
        return self._rig.now

    @property
    def next_time(self) -> float | None:
        """Return the time of the next call: now, later, or None."""
        if self._ready:  # type: ignore[attr-defined]
            return self._rig.now
        times = [handle.when() for handle in self._scheduled if not handle.cancelled()]  # type: ignore[attr-defined]
        return min(times, default=None)

    def turn(self) -> None:
        """Run one pass of the loop."""
        self.stop()
        self.run_forever()


class SimWaker:
    """Replaces :class:`quorate.client.runner.AsyncRunner`. The rig runs the flows."""

    loop = None

    def __init__(self, client: FlowClient) -> None:
        self._client = client
        self.waiting: list[tuple[FlowTask[Any], asyncio.Future[Any]]] = []
        self._launched: set[asyncio.Future[Any]] = set()

    async def run(self, flow: Any) -> Any:
        task = self._client.rig.spawn(flow, self._client)
        future = asyncio.get_running_loop().create_future()
        self.waiting.append((task, future))
        try:
            await future
        except asyncio.CancelledError:
            task.cancel()
            raise
        return task.value

    async def write(self, backend: Any, command: bytes, timeout: float) -> int:
        return checked(await self.run(backend.write(command, timeout))).revision

    def start(self, flow: Any) -> asyncio.Future[Any]:
        return asyncio.get_running_loop().create_task(self.run(flow))

    def launch(self, flow: Any) -> None:
        self._launched.add(task := self.start(flow))
        task.add_done_callback(self._launched.discard)

    def settle(self) -> None:
        """Report finished flows to the event loop."""
        for task, future in self.waiting:
            if task.done and not future.done():
                future.set_result(None)
        self.waiting = [(task, future) for task, future in self.waiting if not task.done]

    def close(self) -> None:
        pass


class Process:
    """A worker that can be killed, stopped and cut off."""

    def __init__(self, simulation: Simulation, name: str) -> None:
        self.name = name
        self.simulation = simulation
        self.flows = simulation.rig.client(name, timeout=3.0)
        self.loop = SimLoop(simulation.rig)
        self.waker = SimWaker(self.flows)
        core = Core(self.flows.backend, b"app/", 3.0)
        self.client = Client(core, waker=self.waker)  # type: ignore[arg-type]
        self.membership: Membership | None = None
        self.leaving = False
        self.gone = False
        self.blocked_until = 0.0
        """The time until which its event loop is blocked, while native threads renew its session."""
        self.is_old = simulation.random.random() < simulation.old_share
        """Whether it knows no direct hand-over, like a worker of an earlier version."""
        self.life = self.loop.create_task(self._live())

    async def _live(self) -> None:
        app = self.simulation.app
        self.watcher = TableWatcher(self.client)
        clock = Clock()
        clock.now = self.loop.time
        runtime = Runtime(app.extensions, self.loop, None, clock, None, None)
        environment = Environment(runtime, Tasks(), Deadlines(self.loop), Problems())
        storage = Storage(ClusterStore(self.client), clock, None)
        scheduler = Dispatcher(environment, self.watcher, storage.window).scheduler
        inbox = Inbox(self.watcher.table, PoisonDetector(environment, self.watcher.table, lambda: self.host.is_alive()))
        self.host = Host(app.definitions, environment, storage, None, lambda *_: None, scheduler, inbox)
        scheduler.register(Reminders(self.host, inbox.poison), Sweeps())
        offers = {definition.name: definition.offer() for definition in app.definitions.values()}
        worker = Worker(
            self.name, f"sim:{self.name}", f"node of {self.name}", offers=offers, takes_over=not self.is_old
        )
        declarations = {definition.name: definition.declaration for definition in app.definitions.values()}
        while self.membership is None:
            try:
                await self.watcher.start()
                membership = Membership(
                    self.client, self.watcher, self.host, worker, declarations, ttl=TTL, hand_over=self._hand_over
                )
                await membership.start()
                self.membership = membership
                self.started_at = self.simulation.rig.now
            except QuorateError:  # noqa: PERF203
                await self.watcher.stop()
                await asyncio.sleep(0.2)

    async def _hand_over(self, name: str, message: HandOver) -> Sequence[int]:
        """Stands in for :meth:`Caller.hand_over`: the message or its answer may be lost, or arrive late."""
        if self.is_old:
            raise ConnectionLost("an earlier version sends no such message")
        simulation = self.simulation
        answered: asyncio.Future[Sequence[int]] = self.loop.create_future()
        receiver = next((process for process in simulation.running() if process.name == name), None)
        fate = simulation.random.random()

        def answer(message: Message) -> None:
            if fate < 0.9 and not self.loop.is_closed():
                epochs = msgspec.msgpack.decode(message.value) if isinstance(message, Reply) else ()
                self.loop.call_soon(lambda: answered.done() or answered.set_result(epochs))

        if receiver is not None and receiver.membership is not None and fate < 0.95:
            simulation.handed_over += len(message.slots)
            delay = simulation.random.uniform(0.0, 3.0) if fate < 0.05 else 0.0
            receiver.loop.call_later(delay, receiver.membership.receive_slots, message, answer)
        try:
            return await asyncio.wait_for(answered, HAND_OVER_SECONDS)
        except asyncio.TimeoutError:
            raise ConnectionLost("there was no answer") from None

    @property
    def next_time(self) -> float | None:
        """Return the time at which its event loop can run next."""
        at = self.loop.next_time
        return max(at, self.blocked_until) if at is not None and self.flows.runs else None

    @property
    def well_since(self) -> float | None:
        """Return since when it runs, is connected and does not leave."""
        if self.membership is None or self.leaving or not self.flows.runs or self.flows.cut_off:
            return None
        return max(self.started_at, self.blocked_until)

    def leave(self) -> None:
        """Leave as after SIGTERM."""
        if self.membership is None or self.leaving:
            return
        self.leaving = True

        async def leave() -> None:
            assert self.membership is not None
            await self.membership.stop(10.0)
            await self.watcher.stop()
            self.gone = True

        self.leave_task = self.loop.create_task(leave())

    def kill(self, *, seen: bool) -> None:
        self.flows.crash(seen=seen)
        self.end()

    def end(self) -> None:
        """End all its activity."""
        self.gone = True
        self.flows.dead = True
        for _ in range(20):
            tasks = asyncio.all_tasks(self.loop)
            if not tasks:
                break
            for task in tasks:
                task.cancel()
            self.loop.turn()
        self.loop.close()

    def serves(self) -> Iterator[tuple[str, Slot]]:
        """The slots whose calls it would answer now."""
        if self.membership is not None and not self.gone and self.host.is_alive():
            yield from (slot_id for slot_id, owned in self.host.owned.items() if not owned.closing)


class Simulation:
    """Workers that join, leave, pause and die while callers send increments. A context manager."""

    def __init__(self, seed: int, *, slots: int = 8, workers: int = 3, old_share: float = 0.2) -> None:
        self.random = random.Random(seed)
        self.rig = FlowRig()
        self.wanted = workers
        self.processes: list[Process] = []
        self.numbers = 0
        self.old_share = old_share
        self.handed_over = 0
        self.followed = 0
        self.acknowledged: Counter[str] = Counter()
        self.unknown: Counter[str] = Counter()
        self.pending: dict[int, str] = {}
        self.story: list[str] = []
        self._patched: list[tuple[Any, Any]] = []
        self.app = q.App("simulated")

        dice = self.random

        @self.app.sharded(slots=slots, passivate=3.0)
        class Counted(q.Component[str]):
            async def on_activate(self) -> None:
                self.total, _ = await self.state.get(tuple[int, int], default=(0, 0))

            async def on_deactivate(self, reason: str, deadline: float) -> None:
                if dice.random() < 0.1:
                    await asyncio.sleep(dice.uniform(0.0, 10.0))

            @q.call
            async def add(self) -> int:
                patience = dice.random()
                if patience < 0.05:  # code that does not hear of its cancellation, and writes later
                    return await asyncio.shield(asyncio.ensure_future(self.write(dice.uniform(0.0, 10.0))))
                return await self.write(dice.uniform(0.0, 10.0) if patience < 0.1 else 0.0)

            async def write(self, seconds: float) -> int:
                if seconds:
                    await asyncio.sleep(seconds)
                total = self.total + 1
                await self.state.put((total, self.epoch))
                self.total = total
                return total

        self.definition = self.app.definitions["Counted"]
        self.checker = PlacementChecker(self.rig.store, self.definition)
        self.troubled_at = 0.0

    def __enter__(self) -> Simulation:
        self.rig.__enter__()
        import quorate.recipes.group as clocked

        clock = clocked.time
        for name, module in list(sys.modules.items()):
            if name.startswith(("quorate.app", "quorate.api")) and getattr(module, "time", None) is time:
                self._patched.append((module, time))
                module.time = clock  # type: ignore[attr-defined]
        self._monotonic, time.monotonic = time.monotonic, clock.monotonic  # the compiled core reads this one
        return self

    def __exit__(self, *error: object) -> None:
        for process in self.processes:
            if not process.loop.is_closed():
                process.end()
        time.monotonic = self._monotonic
        for module, original in self._patched:
            module.time = original
        self.rig.__exit__(None, None, None)

    # Events

    def start_worker(self) -> None:
        self.numbers += 1
        self.processes.append(Process(self, f"w{self.numbers}"))

    def forget(self) -> None:
        """Leave out what is over, which the rig would look at in each step."""
        over = {
            process.flows
            for process in self.processes
            if process.gone and all(lane.ended for lane in process.flows.lanes)
        }
        self.rig.clients = [client for client in self.rig.clients if client not in over]

    def running(self) -> list[Process]:
        return [process for process in self.processes if not process.gone]

    def step(self) -> None:
        """Run one possible event, or let time pass if there is none."""
        actions: list[Callable[[], object]] = []
        for process in self.running():
            process.waker.settle()
            at = process.next_time
            if at is not None and at <= self.rig.now:
                actions.append(process.loop.turn)
        enabled = self.rig.enabled()
        if enabled:
            actions.append(lambda: self.random.choice(enabled)[1]())
        if actions:
            self.random.choice(actions)()
            self.rig.now += 1e-6  # nothing takes no time, so that no deadline is asked for again and again
        else:
            self.rig.advance(self._pause())
        self.check()

    def _pause(self) -> float:
        times = [self.rig.next_time()]
        times += [process.next_time for process in self.running()]
        later = [at for at in times if at is not None]
        return max(min(later, default=self.rig.now + 0.1) - self.rig.now, 1e-6)

    def check(self) -> None:
        """Check that no two workers answer calls of one slot at the same time."""
        served = [slot_id for process in self.running() for slot_id in process.serves()]
        assert len(served) == len(set(served)), f"served by two workers at {self.rig.now}: {sorted(served)}"
        self.checker.look(self.rig.now)
        if self.checker.free_since:
            healthy = [process.well_since for process in self.running() if process.well_since is not None]
            begun = max(min(healthy, default=self.rig.now), min(self.checker.free_since.values()), self.troubled_at)
            free = self.rig.now - begun
            assert free <= FREE_SECONDS_MAX, f"{self.checker.free_since} have no owner for {free} s"

    def trouble(self) -> None:
        process = self.random.choice(self.running() or self.processes)
        kind = self.random.choice(("kill", "leave", "stop", "go on", "go on", "block", "cut", "heal", "heal"))
        self.story.append(f"{self.rig.now:.3f} {kind} {process.name}")
        if process.gone:
            return
        self.troubled_at = self.rig.now
        if kind == "kill":
            process.kill(seen=self.random.random() < 0.5)
        elif kind == "leave":
            process.leave()
        elif kind == "block":
            process.blocked_until = self.rig.now + self.random.uniform(0.0, 3 * TTL)
        else:
            {"stop": process.flows.stop, "go on": process.flows.go_on, "cut": process.flows.cut,
             "heal": process.flows.heal}[kind]()  # fmt: skip

    def increment(self) -> None:
        """Call the owner that some worker's table names."""
        viewers = [process for process in self.running() if process.membership is not None]
        if not viewers:
            return
        table = self.random.choice(viewers).watcher.table
        key = f"key-{self.random.randrange(12)}"
        slot = self.definition.slot_of(key.encode())
        claim = table.claim("Counted", slot)
        if claim is not None:
            self.numbers += 1
            self.send(Call(self.numbers, "Counted.add", key.encode(), slot, claim.epoch, 5.0, b"\x90"), claim.worker)

    def send(self, call: Call, worker: str) -> None:
        """Send an increment to a worker, and from there on to the next owner if the worker names it."""
        owner = next((process for process in self.running() if process.name == worker), None)
        if owner is None or owner.membership is None or not owner.flows.runs:
            return
        key = call.key.decode()
        self.pending[call.id] = key

        def answer(message: Message) -> None:
            if self.pending.pop(call.id, None) is None:
                return
            if isinstance(message, Reply):
                self.acknowledged[key] += 1
            elif not (isinstance(message, Failure) and message.error in ("Moved", "Overloaded")):
                self.unknown[key] += 1
            elif message.worker:
                follow(message.worker, message.epoch)

        def follow(worker: str, epoch: int) -> None:
            assert epoch > call.epoch, f"slot {call.slot} moved back from epoch {call.epoch} to {epoch}"
            self.followed += 1
            self.send(msgspec.structs.replace(call, epoch=epoch), worker)

        def receive() -> None:
            try:
                owner.host.receive(call, answer)
            except QuorateError as error:
                self.pending.pop(call.id, None)
                if isinstance(error, MovedTo):
                    follow(error.claim.worker, error.claim.epoch)

        owner.loop.call_soon(receive)

    # Final checks

    def verify(self) -> None:
        """After a calm time: each slot has an owner that runs, and no acknowledged increment is lost or done twice."""
        names = {process.name for process in self.running()}
        owners = self.owners()
        assert set(owners) == set(range(self.definition.declaration.slots)), f"slots without an owner: {owners}"
        assert set(owners.values()) <= names, f"slots of dead workers: {owners}, {names}"
        plan = self.checker.plans[-1]
        assert {slot: plan.owner(slot) for slot in owners} == owners, f"{owners} do not follow {plan}"
        totals, pending = self.totals(), Counter(self.pending.values())
        for key in {*totals, *self.acknowledged}:
            total, known = totals.get(key, 0), self.acknowledged[key]
            assert known <= total <= known + self.unknown[key] + pending[key], f"{key}: {known} became {total}"
        errors = [*self.rig.errors, *(error for process in self.processes for error in process.loop.errors)]
        assert not errors, errors

    # Runs

    def storm(self, steps: int, trouble: float = 0.01) -> None:
        """Run ``steps`` steps, some of them faults."""
        for _ in range(steps):
            while len(self.running()) < self.wanted:
                self.forget()
                self.start_worker()
            choice = self.random.random()
            if choice < trouble:
                self.trouble()
            elif choice < 0.1:
                self.increment()
            self.step()

    def calm(self, seconds: float) -> None:
        """Run without new faults for ``seconds`` seconds."""
        for process in self.running():
            process.flows.go_on()
            process.flows.heal()
        if all(process.leaving for process in self.running()):
            self.start_worker()  # the slots need an owner at the end
        self.troubled_at = self.rig.now
        self.go_on(seconds)

    def go_on(self, seconds: float) -> None:
        """Let ``seconds`` seconds pass."""
        end = self.rig.now + seconds
        for _ in range(CALM_STEPS_MAX):
            if self.rig.now >= end:
                return
            self.step()
        raise AssertionError(f"it never comes to rest: {self.rig.enabled()[:3]}, {self.running()}")

    def hurry(self, until: Callable[[], bool], seconds: float = 60.0) -> None:
        """Everything that can happen does so at the same time, one thing in each process; for many workers."""
        end = self.rig.now + seconds
        while not until():
            assert self.rig.now < end, f"it has not come about within {seconds:g} s"
            acts = dict(self._acts())
            for act in acts.values():
                act()
            if acts:
                self.rig.now += 1e-6
            else:
                self.rig.advance(self._pause())
            self.checker.look(self.rig.now)

    def _acts(self) -> Iterator[tuple[str, Callable[[], object]]]:
        for name, act in self.rig.enabled():
            yield name.partition(":")[0], act
        for process in self.running():
            process.waker.settle()
            at = process.next_time
            if at is not None and at <= self.rig.now:
                yield f"the loop of {process.name}", process.loop.turn

    def owners(self) -> dict[int, str]:
        """Return the owner of each slot in the store."""
        rows, _ = self.rig.store.reader.range(b"app/live/claims/Counted/", b"app/live/claims/Counted0", limit=0)
        return {int(row.key.rpartition(b"/")[2]): row.value.decode() for row in rows}

    def totals(self) -> dict[str, int]:
        """The stored totals."""
        rows, _ = self.rig.store.reader.range(b"app/state/", b"app/state0", limit=0)
        return {
            row.key.rpartition(b"/")[2].decode(): value_of(row.value)[0]
            for row in rows
        }  # fmt: skip


def run(seed: int, steps: int = 3000) -> Simulation:
    """Run a seed and the final checks. An error has the seed and the last faults."""
    with Simulation(seed) as simulation:
        try:
            simulation.storm(steps)
            simulation.calm(30.0)
            simulation.verify()
        except BaseException as error:
            error.args = (f"seed {seed}: {error}; {simulation.story[-10:]}",)
            raise
    return simulation


def main(first: int, count: int) -> int:
    """Run many seeds; return the exit code."""
    logging.disable(logging.CRITICAL)
    failed = 0
    for number in range(count):
        try:
            run(first + number)
        except Exception as error:
            failed += 1
            print(f"{type(error).__name__}: {error}", flush=True)
        if number % 100 == 99:
            print(f"{number + 1} seeds, {failed} failed", flush=True)
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2])))
