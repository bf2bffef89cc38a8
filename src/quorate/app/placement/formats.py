"""Keeps workers of older releases away from state that they would misread.

Such a worker refuses to start if the stored declaration of a component differs from its own. So the first use of a
newer feature adds a marker to all declarations, which later workers ignore when they compare.

Releasing the receipts of messages is such a feature, because older workers do not name the sender of a message. A new
app enables it with its first message. In an app that has had older workers, an operator must enable it, so that it can
roll back.

Using a feature never enables format 4 or a later one. An app gets such a format when it is *finalized* for it. A new
app is finalized from its start. Any other app is finalized once that has been requested and the last older worker has
left; ``finalizer.py`` waits for that. An operator requests the newest format. A declaration requests only the format
that it needs, so the app can still roll back to the release of that format.
"""

from __future__ import annotations

import asyncio
from typing import Final, final

from quorate.aio import Client
from quorate.api import op
from quorate.app.core import rules
from quorate.app.core._core import slot_of
from quorate.app.core.batches import guarded_rows_max
from quorate.app.core.records.slots import Slot
from quorate.app.placement.table import (
    MARKERS,
    NEW_APP,
    RECEIPTS,
    RELEASED,
    component_key,
    put_declaration,
    put_finalize_requests,
)
from quorate.app.placement.watcher import TableWatcher
from quorate.app.state.store import Address
from quorate.app.stores.reserve import commit_with_reserve
from quorate.errors import Unsupported

__all__ = ["FormatGuard", "markers_up_to"]

POLL_SECONDS: Final = 1.0


def markers_up_to(format: int) -> list[str]:
    """Return the markers of a format and of all earlier ones, because an older release knows only its own marker."""
    return [MARKERS[finalized] for finalized in rules.FINALIZE if finalized <= format]


@final
class FormatGuard:
    """Enables the features of a format when all workers know it. This is the ``Formats`` of ``state/key.py``."""

    def __init__(self, app: str, client: Client, watcher: TableWatcher) -> None:
        self._app = app
        self._client = client
        self._watcher = watcher
        self._table = watcher.table
        self._checked_changes: dict[int, int] = {}
        """For each enabled format, the value of ``Table.worker_changes`` at its last successful check."""
        self._write_lock = asyncio.Lock()
        self._finalized_format, self._cached_changes = 0, -1
        """A copy of ``Table.finalized_format``, and the value of ``Table.worker_changes`` when it was made.

        The format is cached because each new run needs it.
        """

    @property
    def has_erasing_format(self) -> bool:
        """Whether ``rules.ERASING`` is enabled: the table has had its marker while no older worker was running."""
        format = rules.ERASING.first_format
        if format not in self._checked_changes and rules.ERASING.holds_in(self._table.format):
            self._find_blockers(format)
        return format in self._checked_changes

    @property
    def is_finalized(self) -> bool:
        """Whether the app may store data in format 4, which releases before Quorate 0.4 cannot read.

        An older worker can still join if it shares no component with the other workers. This is false while it runs.
        """
        if self._cached_changes != self._table.worker_changes:
            self._read_finalized_format()
        return rules.FINALIZING.holds_in(self._finalized_format)

    @property
    def format(self) -> int:
        """The format for which the app is finalized, or 0. It goes down again while an older worker runs."""
        if self._cached_changes != self._table.worker_changes:
            self._read_finalized_format()
        return self._finalized_format

    @property
    def may_omit_receipts(self) -> bool:
        """Whether a message needs no receipt if its method tolerates duplicates."""
        return rules.OPTIONAL_RECEIPTS.holds_in(self.format)

    def _read_finalized_format(self) -> None:
        self._finalized_format, self._cached_changes = self._table.finalized_format, self._table.worker_changes

    @property
    def releases_receipts(self) -> bool:
        """Whether the receipts that deduplicate messages are deleted after use. Once true, this stays true."""
        return self._table.receipts == RELEASED

    @property
    def is_ready_for_messages(self) -> bool:
        """Whether a message can be stored without :meth:`prepare_message` and :meth:`require`."""
        table = self._table
        return (
            table.receipts != NEW_APP and self._checked_changes.get(rules.MESSAGES.first_format) == table.worker_changes
        )

    def locate(self, address: Address) -> Address:
        """Return a stored address with its current slot, which a migration may have changed."""
        declaration = self._table.declarations.get(address.component)
        slot: Slot = address.slot
        if declaration is not None and isinstance(slot, int):
            slot = slot_of(address.key, declaration.slots)
        return Address(address.component, slot, address.key)

    async def require(self, feature: str, rule: rules.Rule) -> None:
        """Return when no worker that lacks a rule runs or can start. Raises Unsupported while one runs."""
        if self._checked_changes.get(rule.first_format) != self._table.worker_changes:
            await self._enable(feature, rule.first_format)

    async def _enable(self, feature: str, format: int) -> None:
        while self._checked_changes.get(format) != self._table.worker_changes:
            async with self._write_lock:
                older, unmarked = self._find_blockers(format)
                if older:
                    raise Unsupported(
                        f"{feature} needs Quorate {rules.RELEASES[format]} in all workers of the app: upgrade or stop "
                        f"{', '.join(older)}"
                    )
                if unmarked:
                    await self._add_markers(unmarked, format)

    def _find_blockers(self, format: int) -> tuple[list[str], list[str]]:
        """Return the workers and the components that keep a format from being enabled."""
        table = self._table
        older, unmarked = table.older_workers(format), table.unmarked(format)
        if not (older or unmarked):
            self._checked_changes[format] = table.worker_changes
        return older, unmarked

    async def _add_markers(self, unmarked: list[str], format: int) -> None:
        """Add the marker of a format to as many declarations as fit into one transaction."""
        table = self._table
        components = unmarked[: guarded_rows_max(self._client.capabilities)]
        revisions = {component: table.declaration_revisions[component] for component in components}
        # The conditions keep a worker whose table is behind from replacing a later marker.
        await commit_with_reserve(
            self._client.transaction()
            .when(*(op.mod_revision(component_key(name)) == revision for name, revision in revisions.items()))
            .then(*(put_declaration(name, table.declarations[name], format) for name in components))
        )
        # Wait for the markers to appear in the table. By then, it also lists every worker that joined before them.
        if revisions.items() <= table.declaration_revisions.items():
            await self._watcher.change(POLL_SECONDS)

    async def prepare_message(self) -> None:
        """Before the first message of a new app, start to release receipts, unless an older worker has joined."""
        while self._table.receipts == NEW_APP:
            try:
                await self.release_receipts()
            except Unsupported:
                is_new = self._client.transaction().when(op.value(RECEIPTS) == NEW_APP)
                await commit_with_reserve(is_new.then(op.delete(RECEIPTS)))
                if self._table.receipts == NEW_APP:
                    await self._watcher.change(POLL_SECONDS)

    async def release_receipts(self) -> None:
        """Keep older workers out, and let all workers release receipts. Raises Unsupported while an older one runs."""
        await self.require("releasing receipts", rules.RELEASED_RECEIPTS)
        async with self._write_lock:
            if self._table.receipts != RELEASED:
                await commit_with_reserve(self._client.transaction().then(op.put(RECEIPTS, RELEASED)))
            while self._table.receipts != RELEASED:
                await self._watcher.change(POLL_SECONDS)

    # Finalizing

    async def require_finalized(self, feature: str) -> None:
        """Raise Unsupported unless the app is finalized for any format, or can be finalized now."""
        if not self.is_finalized:
            await self._finalize_if_requested(rules.FINALIZING.first_format, f"{feature} needs a finalized app")

    async def require_format(self, feature: str, rule: rules.Rule) -> None:
        """Raise Unsupported unless the app is finalized for a format with this rule, or can be finalized now."""
        if not rule.holds_in(self.format):
            need = f"{feature} needs an app that is finalized for Quorate {rules.RELEASES[rule.first_format]}"
            await self._finalize_if_requested(rule.first_format, need)

    async def _finalize_if_requested(self, format: int, need: str) -> None:
        """Finalize the app if that was requested. Raises Unsupported if it was not, or while older workers run."""
        # The table may not show a request that has just been made.
        if self._table.requested_format < format and await self._client.get(rules.FINALIZE[format]) is None:
            raise Unsupported(
                f"{need}: run `quorate app finalize {self._app}`, after which the app cannot go back to Quorate "
                f"{rules.RELEASES[rules.NEWEST_FORMAT - 1]} or earlier"
            )
        if older := await self._try_finalizing(format):
            raise Unsupported(
                f"{need}, and {self._app} still waits for its older workers: upgrade or stop {', '.join(older)}"
            )

    async def finalize(self, format: int = rules.NEWEST_FORMAT) -> list[str]:
        """Request that the app be finalized for ``format``, and finalize it now if no older worker runs.

        Returns the older workers, without waiting for them. When they have left, a worker finalizes the app.
        """
        if rules.FINALIZE[format] not in self._table.finalize_requests:
            await commit_with_reserve(self._client.transaction().then(*put_finalize_requests(format)))
        return await self.finish_finalizing(format)

    async def finish_finalizing(self, format: int) -> list[str]:
        """Finalize the app as far as its workers allow. Returns the older workers that prevent reaching ``format``."""
        older = await self._try_finalizing(format)
        if older and rules.FINALIZING.holds_in(format - 1):  # those workers may not block the previous format
            await self.finish_finalizing(format - 1)
        return older

    async def _try_finalizing(self, format: int) -> list[str]:
        table = self._table
        while table.requested_format < format:
            await self._watcher.change(POLL_SECONDS)
        try:
            await self._enable("finalizing", format)
            if not table.receipts:  # skip a new app, which begins to release receipts with its first message
                await self.release_receipts()
        except Unsupported:
            if older := table.older_workers(format):
                return older
            raise
        return []
