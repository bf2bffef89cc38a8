"""The faults of workers, stores, networks and clocks. A ``story.Event`` names a method of ``Faults`` as its action."""

import asyncio
import collections

from quorate.app.admin.removal import open_removal
from quorate.app.placement.table import DRAINS
from quorate.errors import InvalidArgument, QuorateError
from simulator.machines.app_database import COMMIT_FATES, LATE_SECONDS
from simulator.subjects import outbox

Fate = collections.namedtuple("Fate", "kind seconds")
"""A fault of one commit. ``kind`` is a key of ``FATES``, and ``seconds`` is how long the commit is delayed."""
FATES = {
    "slow": "is acknowledged late",
    "refused": "is refused",
    "failed": "fails with an error of the driver, and is not stored",
    "lost": "has an unknown outcome, and is never stored",
    "unanswered": "has an unknown outcome; reads overtake it, and fences wait for it",
    "overtaken": "has an unknown outcome; reads and fences overtake it",
}
"""The ways in which a commit can go wrong, with their descriptions for the transcript.

After an unknown outcome, Quorate sends a write called a *fence*. The store refuses the commit if the fence came first.
"""
RECOVERY_SECONDS = 6.0
"""How long a worker may need to notice that a fault is over, or that it has lost its session."""
REMOVAL_ATTEMPTS_MAX = 20
"""How many times the operator tries to remove a component. No worker can start until a removal has finished."""


class Faults:
    """Injects faults into the processes and stores of a ``Stage``."""

    def __init__(self, stage):
        self._stage, self._world = stage, stage.world
        self.cued_process = None
        """The process that triggered the current event, for example by sending a commit.

        An event names such a trigger with its option ``cue``. For an event without that option, this is None.
        """
        self.all_ended_at = 0.0
        """The time at which all faults injected so far will have ended."""
        self._deployment_number = 0
        self._full_until = 0.0

    def _choose_worker(self, number):
        """Return the worker that a fault should hit, or None if there is no suitable worker.

        ``number`` is an index into the live workers, or "stopping" for a worker that is shutting down. If it is None,
        choose the worker that triggered the event (``cued_process``), or else the first live worker. "outbox"
        stands for the worker that hosts the relay of the outbox, and "keeper" for the first one that does the upkeep.
        """
        workers = self._stage.live_workers()
        if number == "stopping":
            return next(
                (worker for worker in self._stage.workers if not worker.is_dead and worker not in workers), None
            )
        if number == "keeper":
            return next((one for one in self._stage.presence.joined_workers(self._world.now) if one in workers), None)
        if number == "outbox":
            owner = self._stage.placement.owners.get((outbox.RELAY, 0))
            return next((worker for worker in workers if worker.name == owner), None)
        if number is None and self.cued_process in workers:
            return self.cued_process
        return workers[(number or 0) % len(workers)] if workers else None

    def _record_fault(self, text, process, seconds):
        """Record a fault that lasts for ``seconds``, and return the time of its end."""
        self._world.note(text, process)
        self._stage.note_fault(text, process, seconds, RECOVERY_SECONDS)
        self.all_ended_at = max(self.all_ended_at, self._world.now + seconds)
        return self._world.now + seconds

    # Planned changes

    def join(self):
        """Start one more worker."""
        self._stage.start_worker()

    def stop(self, worker=None, down=None):
        """Stop a worker as SIGTERM does. After ``down`` seconds another one starts."""
        if process := self._choose_worker(worker):
            self._world.note("is told to stop", process)
            process.stop()
            self._world.after(down or 0.0, self._stage.start_missing_worker)

    def drain(self, worker=None, seconds=3.0):
        """Move all slots away from a worker, and undo that after ``seconds``."""

        async def set_drained(undo):
            try:
                if undo:
                    await admin.client.delete(DRAINS + process.name)
                elif process.name in admin.table.workers:  # also the last one, which the command would refuse
                    await admin.client.put(DRAINS + process.name, b"1")
            except QuorateError:
                if undo:
                    self._world.after(1.0, lambda: caller.spawn(set_drained(True)))

        admin, caller = self._stage.admin, self._stage.caller
        if process := self._choose_worker(worker):
            self._world.note(f"is drained for {seconds} s", process)
            self.all_ended_at = max(self.all_ended_at, self._world.now + seconds)
            self._stage.note_slot_move(seconds)
            self._stage.drains.append((process, self._world.now, self._world.now + seconds))
            caller.spawn(set_drained(False))
            self._world.after(seconds, lambda: caller.spawn(set_drained(True)))

    def remove(self, component):
        """Stop all workers, remove a component as ``quorate app remove`` does, and start new workers."""

        async def remove():
            while not all(worker.is_dead for worker in stage.workers):
                for worker in stage.live_workers():
                    worker.stop()
                await asyncio.sleep(0.2)
            for _ in range(REMOVAL_ATTEMPTS_MAX):
                try:
                    async with open_removal(stage.admin, "", component, None) as removal:
                        await removal.run()
                    self._world.note(f"has removed {component}")
                    break
                except QuorateError as error:
                    self._world.note(f"cannot remove {component}: {error}")
                    if isinstance(error, InvalidArgument):
                        break
                await asyncio.sleep(2.0)
            for _ in range(stage.story.workers):
                stage.start_missing_worker()

        if (stage := self._stage).store_database is None:
            self._record_fault("all workers are told to stop", None, stage.story.stop_seconds + 1)
            stage.caller.spawn(remove())

    def deploy(self, version=2, gap=0.5, is_canary=False):
        """Replace the workers of other versions one at a time. With ``is_canary``, only add one new worker."""
        self._world.note(f"version {version} is deployed{' to a canary' * is_canary}")
        self._stage.version = version
        self._deployment_number += 1
        if is_canary:
            self._stage.start_worker()
        else:
            self._replace_next_worker(self._deployment_number, gap)

    def _replace_next_worker(self, deployment, gap):
        stage = self._stage
        new_workers = [worker for worker in stage.live_workers() if worker.version == stage.version]
        old_workers = [worker for worker in stage.live_workers() if worker not in new_workers]
        if deployment != self._deployment_number or not old_workers:
            return
        if all(worker.is_serving for worker in new_workers):
            if len(new_workers) + len(old_workers) <= stage.story.workers or not new_workers:
                stage.start_worker()
            else:
                self._world.note("is told to stop", old_workers[0])
                old_workers[0].stop()
        self._world.after(gap, self._replace_next_worker, deployment, gap)

    def finish_deployment(self):
        self._deployment_number += 1
        self._replace_next_worker(self._deployment_number, 0.5)

    # Processes

    def kill(self, worker=None, down=1.0, is_noticed=True):
        """Kill a worker. With ``is_noticed=False`` its machine dies too, so its sockets and session are not closed."""
        if process := self._choose_worker(worker):
            neighbors = [one for one in self._stage.workers if one.machine == process.machine and not one.is_dead]
            for victim in [process] if is_noticed else neighbors:
                victim.restart_seconds = down
                self._world.note(f"is killed{'' if is_noticed else ' with its machine'}", victim)
                self._stage.note_fault("kill", victim, 0.0, down + RECOVERY_SECONDS)
                victim.kill(is_noticed=is_noticed)
            self.all_ended_at = max(self.all_ended_at, self._world.now + down)

    def pause(self, worker=None, seconds=1.0):
        """Freeze a worker's whole process, as SIGSTOP does. Together with ``isolate``, it shows no sign of life."""
        if process := self._choose_worker(worker):
            until = self._record_fault(f"is paused for {seconds} s", process, seconds)
            process.paused_until = max(process.paused_until, until)
            process.stalls.append((self._world.now, until))

    def block(self, worker=None, seconds=1.0):
        """Block only a worker's event loop."""
        if process := self._choose_worker(worker):
            until = self._record_fault(f"has its event loop blocked for {seconds} s", process, seconds)
            process.blocked_until = max(process.blocked_until, until)
            process.stalls.append((self._world.now, until))

    def end_session(self, worker=None):
        """End a worker's session, as an operator can. The worker keeps running until it notices."""
        if (process := self._choose_worker(worker)) and not self._stage.cluster.is_down:
            self._record_fault("has its session ended", process, 0.0)
            for session in [session for session in process.connection.sessions if session.is_worker_session]:
                session.is_forced = True
                self._stage.cluster.end_session(session)

    def jump(self, worker=None, seconds=1.0):
        """Shift a worker's wall clock. All clocks stay within a minute of each other, as Quorate requires."""
        if process := self._choose_worker(worker):
            self._stage.clocks.set(process, min(max(process.clock_error + seconds, -25.0), 25.0), self._world.now)
            self._stage.clocks_set_at.append(self._world.now)
            self._world.note(f"has its wall clock moved by {seconds} s", process)

    def pass_hours(self, hours=2):
        """Advance all clocks by ``hours`` at once, without ending any session.

        The event must not have the option ``cue``: it would then happen inside ``World.run``, which sets the time back.
        """
        self._stage.jump_clock(hours * 3600)

    # The network

    def cut_off(self, worker=None, seconds=1.0):
        """Cut a worker off from the cluster."""
        if process := self._choose_worker(worker):
            until = self._record_fault(f"is cut off from the cluster for {seconds} s", process, seconds)
            process.cut_off_until = max(process.cut_off_until, until)

    def isolate(self, worker=None, seconds=1.0):
        """Cut a worker off from the other workers and from the caller."""
        if process := self._choose_worker(worker):
            until = self._record_fault(f"reaches no other process for {seconds} s", process, seconds)
            process.isolated_until = max(process.isolated_until, until)
            process.isolations.append((self._world.now, until))
            self._stage.note_fault("network", process, seconds)

    def reset(self, worker=None):
        """Reset a worker's connections, and drop the frames in flight."""
        if process := self._choose_worker(worker):
            self._record_fault("loses its connections, and the frames in them", process, 0.0)
            self._stage.network.reset(process)

    def lag(self, worker=None, seconds=3.0, most=0.5):
        """For the next ``seconds``, delay each network message of a worker by up to ``most`` seconds."""
        if process := self._choose_worker(worker):
            process.delay = max(process.delay, most) if process.slow_until > self._world.now else most
            until = self._record_fault(f"gets up to {most} s of delay for {seconds} s", process, seconds)
            process.slow_until = max(process.slow_until, until)
            remaining = process.slow_until - self._world.now
            self._stage.note_fault("network", process, remaining + process.delay, RECOVERY_SECONDS)

    # The cluster

    def outage(self, seconds=15.0, renews_leases=True):
        """Take the cluster away from all processes, also from those that start meanwhile.

        Afterwards each session gets a new lease, as on nodes. Without ``renews_leases``, those that are due expire.
        """
        until = self._record_fault(f"the cluster is down for {seconds} s", None, seconds)
        self._stage.cluster.go_down(until, renews_leases=renews_leases)

    def promote(self, seconds=3.0):
        """Begin an outage that loses no commit, but after which all sessions have ended and all watches start over."""
        until = self._record_fault(f"a standby is promoted within {seconds} s", None, seconds)
        self._stage.cluster.go_down(until, is_promotion=True)

    # The store

    def spoil(self, fate="unanswered", seconds=1.0):
        """Inject a fault from ``FATES`` into the write that triggered this event; see ``spelling.WRITE_CUES``."""
        if self.cued_process is not None:
            self._stage.fate = Fate(fate, seconds)
            self._record_fault(f"sends a commit that {FATES[fate]} ({seconds} s)", self.cued_process, seconds)

    def refuse_deletions(self, seconds=4.0):
        """Let each deletion of rows of the outbox fail."""
        if (database := self._stage.app_database) is not None:
            until = self._record_fault(f"no row can be deleted for {seconds} s", None, seconds)
            database.deletions_refused_until = max(database.deletions_refused_until, until)

    def fill_store(self, seconds=2.0):
        def make_room():
            if self._world.now >= self._full_until:
                store.set_full(False)

        store = self._stage.store_database or self._stage.cluster
        until = self._record_fault(f"the store is full for {seconds} s", None, seconds)
        self._full_until = max(self._full_until, until)
        store.set_full(True)
        self._world.at(until, make_room)

    def fail_reads(self, seconds=2.0):
        if (database := self._stage.store_database) is not None:
            until = self._record_fault(f"some reads fail for {seconds} s", None, seconds)
            database.flaky_until = max(database.flaky_until, until)

    def crowd_store(self, seconds=3.0):
        """Let the cluster report that 90% of its keys are in use. It refuses no write, so this excuses nothing."""
        self._stage.cluster.crowdings.append((self._world.now, self._world.now + seconds))
        self._world.note(f"the store is crowded for {seconds} s")

    def take_store_down(self, seconds=2.0):
        until = self._record_fault(f"the store is down for {seconds} s", None, seconds)
        if self._stage.store_database is not None:
            self._stage.store_database.down_until = max(self._stage.store_database.down_until, until)
        for process in self._stage.workers if self._stage.store_database is None else ():
            process.cut_off_until = max(process.cut_off_until, until)

    # The app's own SQL database

    def spoil_commit(self, fate="unanswered", seconds=0.0):
        """Inject a fault from ``COMMIT_FATES`` into the next SQL commit of a transactional step.

        The fault hits the worker that triggered this event (``cued_process``). After the commit arrives, the database
        keeps the transaction open for ``seconds``.
        """
        if (database := self._stage.app_database) is not None and self.cued_process is not None:
            self._world.note(f"will have a commit that {COMMIT_FATES[fate]} ({seconds} s)", self.cued_process)
            database.fates[self.cued_process] = fate, seconds

    def spoil_sql(self, seconds=2.0, is_down=False):
        """Make some requests to the app's own database fail, or all of them with ``is_down``.

        A commit that reports an error may still take effect, at once or later.
        """
        if (database := self._stage.app_database) is not None:
            self._world.note(f"the team's database {'is down' if is_down else 'drops connections'} for {seconds} s")
            name, until = "down_until" if is_down else "flaky_until", self._world.now + seconds
            setattr(database, name, max(getattr(database, name), until))
            self.all_ended_at = max(self.all_ended_at, until + LATE_SECONDS)
