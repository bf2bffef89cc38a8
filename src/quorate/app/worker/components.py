"""The host of a worker's components, and the delivery of their messages and reminders."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final, final

from quorate.app.cleanup.expiry import ExpiryScan
from quorate.app.cleanup.sweeps import Sweeps
from quorate.app.core._core import Deadlines
from quorate.app.core.records.call_id import CallOrigin
from quorate.app.core.records.slots import SlotId
from quorate.app.core.records.tasks import TASK
from quorate.app.database.sources import SourceReader
from quorate.app.delivery.dispatcher import Dispatcher
from quorate.app.delivery.inbox import Inbox
from quorate.app.delivery.outbox import Outbox
from quorate.app.delivery.poison import PoisonDetector
from quorate.app.delivery.reminders import Reminders
from quorate.app.delivery.row_starts import RowSources
from quorate.app.indexes.client import IndexClient
from quorate.app.indexes.writer import IndexWriter
from quorate.app.limits.client import LimitClients
from quorate.app.limits.records import PREFIX, Bounds
from quorate.app.model.component import Component
from quorate.app.model.definition import Definition
from quorate.app.placement.membership import Membership
from quorate.app.placement.signals import DeclaredSignals
from quorate.app.placement.table import Table
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.host import Host
from quorate.app.runtime.late import LateComponents
from quorate.app.runtime.tasks import Tasks
from quorate.app.state.key import Storage
from quorate.app.stats.problems import Problems
from quorate.app.stats.sentry import SentryScopes, uses_sentry
from quorate.app.stores.binding import Binding
from quorate.app.tasks.editor import RowEditor
from quorate.app.tasks.engine import TaskEngine
from quorate.app.tasks.parents import ParentMail
from quorate.app.tasks.service.component import ServiceParts
from quorate.app.tasks.service.server import TaskService
from quorate.app.tasks.service.waiting import EndWaiters
from quorate.app.tasks.stand_ins import DefinitionsWithStandIns
from quorate.app.tasks.view import may_attempt_again
from quorate.app.worker.setup import WorkerSetup

__all__ = ["WorkerComponents"]


@final
class WorkerComponents:
    """The subsystem on which all features of a worker are built."""

    def __init__(
        self, setup: WorkerSetup, binding: Binding, deadlines: Deadlines, used: dict[Any, None] | None
    ) -> None:
        definitions, table, clock = setup.definitions, setup.watcher.table, setup.runtime.clock
        self._setup = setup
        self._attributes: dict[Definition, dict[str, object]] = {}
        if uses_sentry():
            setup.app.extensions.add_observer(SentryScopes())
        self.tasks: Final = Tasks()
        setup.stack.push_async_callback(self.tasks.close)
        self.problems: Final = Problems()
        offset = binding.record.epoch_offset
        environment = Environment(setup.runtime, self.tasks, deadlines, self.problems, epoch_offset=offset, used=used)

        expiries = {name: one.expire for name, one in definitions.items() if one.expire is not None}
        state = Storage(binding.store, clock, table.locate, expiries, ask_task=self._ask_task)
        self._task_rows: RowEditor | None = None
        self.dispatcher: Final = Dispatcher(environment, setup.watcher, state.window)
        self.poison: Final = PoisonDetector(environment, table, lambda: self.host.is_alive())
        source_reader = SourceReader(setup.app._declarer, setup.client, table, setup.caller, state)
        self.row_sources: Final = RowSources(state, source_reader.has_rows)
        setup.stack.push_async_callback(self.row_sources.close)
        inbox, scheduler = Inbox(table, self.poison, self.row_sources), self.dispatcher.scheduler
        self.host: Host = Host(definitions, environment, state, setup.caller, self.provide, scheduler, inbox)
        setup.runtime.threads.has_session = self.host.is_alive
        binding.trust_owned_slots(self._owns)

        receivers = DefinitionsWithStandIns(definitions, table) if setup.has_tasks else definitions
        signals = DeclaredSignals(setup.watcher, clock)
        self.outbox: Final = Outbox(receivers, table, setup.caller, self.problems, signals)
        scheduler.register(Reminders(self.host, self.poison), self.outbox, Sweeps())
        self.expiry: Final = ExpiryScan(self.host, table, setup.client)
        if setup.app._schedules:
            setup.resources.add({Table: table})

    def _owns(self, slot_id: SlotId) -> bool:
        owned = self.host.owned.get(slot_id)
        return owned is not None and owned.state.is_taken and not owned.closing and self.host.is_alive()

    def _ask_task(self, origin: CallOrigin) -> Awaitable[bool] | None:
        async def may_repeat() -> bool:
            if self._task_rows is None:  # only other workers declare tasks, and this one cannot tell
                return True
            stored = await self._task_rows.get((origin.component, origin.key.decode()))
            return stored is not None and stored.row.incarnation == origin.incarnation and may_attempt_again(stored.row)

        return may_repeat() if self._setup.watcher.table.declarations.get(origin.component) == TASK else None

    def check(self) -> None:
        """Find the resources of each component. Raises ConfigError if one is missing, or a type cannot be used."""
        for definition in self._setup.definitions.values():
            definition.check_types()
            self._attributes[definition] = self._setup.resources.for_component(definition.cls)

    def provide(self, definition: Definition, component: Component[Any]) -> None:
        """Assign the resources to a new instance of a component."""
        for name, resource in self._attributes[definition].items():
            setattr(component, name, resource)

    def serve_tasks(self, engine: TaskEngine) -> ParentMail:
        """Answer the requests to tasks from their rows, and send the outcomes of tasks to their parents."""
        setup, environment, editor = self._setup, self.host.environment, engine.editor
        self._task_rows = editor
        mail = ParentMail(editor, setup.caller, setup.client, setup.watcher.table, self.tasks)
        waiters = EndWaiters(editor, setup.watcher.table, environment.deadlines, setup.get_name)
        engine.hints.listeners.append(waiters.note_hint)
        parts = ServiceParts(editor, waiters, mail, engine.explain_wait, engine.run_starts, engine.executor.now)
        service = TaskService(self.host, parts)
        setup.stack.push_async_callback(service.close)
        self.host.serve_task, setup.runtime.waits.lending_place = service.receive, engine.executor.lending_place
        return mail

    def open_indexes(self, binding: Binding, client: IndexClient) -> IndexWriter:
        """Return the writer that keeps the indexes of these components up to date."""
        indexes = IndexWriter(self.host, binding, client)
        self._setup.stack.push_async_callback(indexes.close)
        return indexes

    def start(self, membership: Membership, limits: LimitClients) -> None:
        """Ask for permits, and serve those of Quorate's own components that other programs of the app add later."""

        def add(definition: Definition) -> None:
            self._attributes[definition] = setup.resources.for_component(definition.cls)
            self.host.add_component(definition)
            self.expiry.add_component(definition)
            if definition.name.startswith(PREFIX):
                limits.add(definition, Bounds())

        async def offer(definitions: list[Definition]) -> None:
            restrict = membership.worker.restrict
            declarations = {one.name: one.declaration for one in definitions}
            offers = {one.name: restrict(one.offer(), is_internal=one.is_internal) for one in definitions}
            await membership.offer(declarations, offers)

        setup = self._setup
        setup.stack.push_async_callback(self.host.stop)
        limits.start()
        setup.stack.callback(limits.close)
        late = LateComponents(self.tasks, setup.watcher, setup.get_name, setup.find_undeclared, add, offer)
        setup.stack.callback(late.close)

    def start_expiry(self) -> None:
        """Begin to erase the keys that have outlived their ``expire=``."""
        self._setup.stack.callback(self.expiry.close)
        self.expiry.start()
