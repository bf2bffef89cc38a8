"""The workers, plans and claims of a running app, as the store has them.

Pure: the table is fed with rows and events. All its rows share one prefix, so that one watch keeps it up to date::

    live/workers/<worker>               a worker: its address and what it offers; owned by its session
    live/processes/<id>                 the process of a worker; it outlives the sessions; see absences.py
    live/components/<component>         the first declaration of the component, with which every worker has to agree
    live/plans/<component>              which worker should own which slot
    live/claims/<component>/<slot>      which worker owns the slot; owned by the worker's session
    live/indexes/<component>            the state of the component's indexes; see indexes/builds.py
    live/cordons/<node>                 a node whose workers get no more slots
    live/drains/<worker>                a worker that has to hand over all its slots
    live/pauses/queue/<queue>           empty; no worker begins a task of that queue
    live/pauses/task/<task>             empty; the same for one task
    live/enqueuing                      a format; callers may store the rows of tasks as keys
    live/certificates/<number>          a certificate for connections between workers, if they are encrypted
    live/imported                       when the state was last imported, in seconds since 1970
"""

from __future__ import annotations

import functools
import itertools
import operator
from collections import Counter, OrderedDict
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, final

import msgspec

from quorate.api import op
from quorate.app.core._core import slot_of
from quorate.app.core.records.format import marked, unmarked
from quorate.app.core.records.processes import WorkerProcess
from quorate.app.core.records.routes import join_route
from quorate.app.core.records.rows import Address
from quorate.app.core.records.slots import CLAIMS, Claim, Declaration, Offer, Slot
from quorate.errors import InvalidArgument
from quorate.ring import SlotMap

__all__ = ["LIVE", "Candidates", "Table", "Worker", "component_key"]

SECRET: Final = "secret"
"""The row with which the processes of an app authenticate each other. It is not a part of the table."""

PLACES: Final = "places/"
"""The prefix of the daemons' rows ``places/<component>/<node or worker>``, outside the table; see ``orphans.py``."""

SCANS: Final = "scans/"
"""The prefix of the rows ``scans/<component>``, outside the table; see ``cleanup/progress.py``."""

STAMPS: Final = "stamps/"
"""The prefix of the rows ``stamps/<worker>``, outside the table and owned by sessions; see ``copies.py``."""

DATABASES: Final = "databases/"
"""The prefix of the rows ``databases/<name>``, outside the table; see ``database/pairing.py``."""

WRITERS: Final = "writers/"
"""The prefix of the rows ``writers/<number>``, outside the table; see ``writers.py``."""
SMALL_FLEET_WORKERS: Final = 16
WAIT_FACTOR_MAX: Final = 5.0
"""Beyond a small fleet, ``Table.wait_factor`` grows with the number of workers, up to this value."""

LIVE: Final = "live/"
WORKERS: Final = "live/workers/"
PROCESSES: Final = "live/processes/"
COMPONENTS: Final = "live/components/"
PLANS: Final = "live/plans/"
_CLAIMS_PREFIX: Final = CLAIMS.encode()
INDEXES: Final = "live/indexes/"
CORDONS: Final = "live/cordons/"
DRAINS: Final = "live/drains/"
PAUSES: Final = "live/pauses/"
HAS_INCOMING: Final = "live/enqueuing"
CERTIFICATES: Final = "live/certificates/"
IMPORTED: Final = "live/imported"

NOT_DEDICATED: Final = ("(not dedicated)",)
"""The ``where`` with which a dedicated worker offers the components that have no ``where`` of their own.

No worker has this label, so that worker gets none of their slots.
"""


class Worker(msgspec.Struct, frozen=True, omit_defaults=True):
    """A worker as others see it. ``joined`` and ``session`` are the create revision and the session of its row."""

    name: str
    address: str
    node: str
    zone: str | None = None
    weight: float = 1.0
    labels: tuple[str, ...] = ()
    offers: dict[str, Offer] = {}
    topics: tuple[str, ...] = ()
    leaving: bool = False
    encrypted: bool = False
    """Whether the worker accepts only encrypted connections."""
    full: int = 0
    """Revision of the table with which the worker last failed to claim a slot because its session may own no more keys.
    It is updated while another worker is leaving."""
    joined: int = 0
    session: int = 0
    format: int = 1
    """The format of the data that the worker writes. The door refuses a worker with an earlier one."""
    version: str = ""
    """The version of the user's program, from ``App(version=)``."""
    survived: tuple[int, ...] = ()
    """The epochs of slots that this worker lost because its session ended, while its process stayed alive.

    Work that was running in those epochs is not suspected of killing a worker; see ``delivery/poison.py``.
    """
    blockers: tuple[str, ...] = ()
    """The attempts that were blocking the worker's event loop when it lost a session. They remain suspects."""
    dedicated: bool = False
    """Whether the worker hosts only components that ask for its labels with ``where=``."""
    queues: tuple[str, ...] | None = None
    """The queues whose tasks the worker executes, or None for all."""
    is_django: bool = False
    """Whether the worker is one of a Django project, which another command starts."""
    process: str = ""
    """The id of the worker's row under ``PROCESSES``. Empty if its attempts end with its session."""
    id: str = ""
    """The process id in the worker's greeting, which is also its address in the tunnel."""
    machine: str = ""
    """Identifies the worker's machine; see ``transport/machines.py``. Empty if the worker has no tunnel."""
    digest: str = ""
    """The digest of the token with which it proves its right to write; see ``transport/tokens.py``."""

    @property
    def route(self) -> str:
        """How to reach the worker; see ``core/records/routes.py``."""
        return join_route(self.address, self.id, self.machine)

    def restrict(self, offer: Offer, *, is_internal: bool) -> Offer:
        """Return the offer that this worker announces for a component.

        A dedicated worker takes no component that lacks a ``where``. The exception is Quorate's own components
        (``is_internal``), which it takes while no other worker can.
        """
        if not self.dedicated or offer.where:
            return offer
        return msgspec.structs.replace(offer, where=NOT_DEDICATED, is_standby=is_internal)


@final
class Candidates:
    """The workers that may own slots of a component, in the order in which they joined. Components share this."""

    def __init__(self, groups: list[list[Worker]]) -> None:
        self.workers: Final = sorted(itertools.chain(*groups), key=operator.attrgetter("joined", "name"))
        self.ranks: Final = {worker.name: rank for rank, worker in enumerate(self.workers)}
        self.offers: Final = [group[0].offers for group in groups]
        """The offers of each version of the code among them."""


@final
class _WorkerGroups:
    """The workers by their code and labels. A large fleet has few such groups, and one worker answers for each."""

    def __init__(self, workers: Collection[Worker], drains: set[str]) -> None:
        self.offers: Final = {id(worker.offers): worker.offers for worker in workers}
        with_tasks = {key for key, offers in self.offers.items() if any(offer.task for offer in offers.values())}
        self.with_tasks: Final = [worker for worker in workers if id(worker.offers) in with_tasks]
        self.staying: Final[dict[object, list[Worker]]] = {}
        for worker in workers:
            if not worker.leaving and worker.name not in drains:
                self.staying.setdefault((id(worker.offers), worker.labels, worker.dedicated), []).append(worker)
        self.candidates: Final[dict[tuple[object, ...], Candidates]] = {}
        """By the keys of their groups in ``staying``."""


type _ComponentClaims = tuple[str, dict[Slot, Claim], set[Slot]]
"""A component, and its values of ``Table.claims`` and ``Table.vacated``."""

_fields_decoder: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_worker_decoder: Final = msgspec.json.Decoder(Worker)
_offer_decoder: Final = msgspec.json.Decoder(Offer)
_declaration_decoder: Final = msgspec.json.Decoder(Declaration)
_decode_plan: Final = functools.lru_cache(maxsize=16)(SlotMap.from_bytes)
"""Components with the same number of slots usually have the same plan."""


def decode_worker(row: bytes) -> Worker:
    """Decode the row of a worker. Workers with the same code share their offers, which are nearly all of a row."""
    fields = _fields_decoder.decode(row)
    offers = _decode_offers(bytes(fields.pop("offers", b"{}")))
    return msgspec.structs.replace(_worker_decoder.decode(msgspec.json.encode(fields)), offers=offers)


@functools.lru_cache(maxsize=4)
def _decode_offers(data: bytes) -> dict[str, Offer]:
    decode = functools.cache(_offer_decoder.decode)  # most tasks have the same offer
    return {component: decode(bytes(offer)) for component, offer in _fields_decoder.decode(data).items()}


def advise_worker(*, is_django: bool, queue: str = "", labels: Sequence[str] = ()) -> str:
    """Return how to start a worker. Django's command gives a worker the label ``queue-NAME`` of each of its queues.

    >>> advise_worker(is_django=False, queue="pdf", labels=["gpu"])
    'start one with `quorate app run MODULE:APP --queue pdf --label gpu`'
    >>> advise_worker(is_django=True, labels=["queue-pdf"])
    'start one with `python manage.py quorate_worker --queue pdf`'
    """
    options = [f"--queue {queue}"] if queue else []
    for label in labels:
        is_queue = is_django and label.startswith("queue-")
        options.append(f"--queue {label.removeprefix('queue-')}" if is_queue else f"--label {label}")
    command = "python manage.py quorate_worker" if is_django else "quorate app run MODULE:APP"
    return f"start one with `{' '.join([command, *dict.fromkeys(options)])}`"


def explain_undeclared(component: str, app: str = "APP") -> str:
    """Return what to do about a component, workflow or task that was deleted from the code."""
    return (
        f"no worker declares {component}: run a version of the app that has it, or erase all that it has stored with "
        f"`quorate app remove {app} {component}`"
    )


def component_key(component: str) -> str:
    """Return the key of a component's declaration."""
    return COMPONENTS + component


def put_declaration(component: str, declaration: Declaration) -> op.Operation[Any]:
    """Return the write of a component's row."""
    return op.put(component_key(component), msgspec.json.encode(marked(declaration)))


class Table:
    """The workers, plans and claims of one app as of ``revision``."""

    def __init__(self) -> None:
        self.revision = 0
        self.workers: dict[str, Worker] = {}
        self.routes: dict[str, str] = {}
        """The ``route`` of each worker."""
        self.processes: dict[str, WorkerProcess] = {}
        self.declarations: dict[str, Declaration] = {}
        self.declaration_revisions: dict[str, int] = {}
        self.imported_at = 0.0
        """When the state was last imported, in seconds since 1970."""
        self.plans: dict[str, SlotMap] = {}
        self.plan_revisions: dict[str, int] = {}
        self.claims: dict[str, dict[Slot, Claim]] = {}
        self.vacated: dict[str, set[Slot]] = {}
        """For each component, the numbered slots that had an owner in this table, and have none now."""
        self.claims_made = Counter[str]()
        """A number for each worker that grows whenever it claims slots, until it leaves."""
        self.cordons: set[str] = set()
        self.drains: set[str] = set()
        self.pauses: set[str] = set()
        """The rows under ``PAUSES``, without that prefix."""
        self.has_incoming = False
        """Whether the row ``HAS_INCOMING`` exists."""
        self.certificates: dict[int, bytes] = {}
        self.index_rows: dict[str, tuple[bytes, int]] = {}
        """The value and the revision of each component's row under ``INDEXES``."""
        self.placement_changes = 0
        """Number of changes of anything but claims, processes and indexes."""
        self.worker_changes = 0
        """Like ``placement_changes``, but without writes of plans. Only these changes can affect all components."""
        self.component_changes = 0
        """Number of changes of claims, plans and indexes; see :meth:`changed_since`."""
        self._last_changes = OrderedDict[str, int]()
        """The number of each component's last such change, in ascending order."""
        self._groups, self._grouped_at = _WorkerGroups((), set()), -1
        """A cache of :meth:`_group_workers`, and the value of :attr:`worker_changes` for which it is valid."""
        self.process_changes = 0
        """Number of changes of ``processes`` since :meth:`clear`."""
        self._claims_by_folder: dict[bytes, _ComponentClaims] = {}
        self._slot_numbers: dict[bytes, int] = {}
        """Caches for parsing a claim's key: the part before its last slash, and the slot number after it.

        Thousands of claims change when a worker joins or dies.
        """
        self._last_claim, self._last_owner = Claim("", 0, 0), b""
        """The claim that was parsed last, and its row's value. Slots claimed in one transaction share one ``Claim``."""

    @property
    def wait_factor(self) -> float:
        """How many times as long as in a small fleet a worker waits for another's commit before it commits itself.

        If the store is merely busy, all workers run out of patience together, and their commits make it slower still.
        """
        return min(max(len(self.workers) / SMALL_FLEET_WORKERS, 1.0), WAIT_FACTOR_MAX)

    def changed_since(self, count: int) -> list[str]:
        """Return the components whose claims, plan or indexes have changed since ``component_changes`` was ``count``.

        The cost does not depend on the number of other components. After :meth:`clear`, which changes
        ``worker_changes``, earlier counts are meaningless.
        """
        changes = self._last_changes
        return list(itertools.takewhile(lambda component: changes[component] > count, reversed(changes)))[::-1]

    def _note_change(self, component: str) -> None:
        self._last_changes[component] = self.component_changes = self.component_changes + 1
        self._last_changes.move_to_end(component)

    def locate(self, address: Address) -> Address:
        """Return a stored address with its current slot, which a migration may have changed."""
        declaration = self.declarations.get(address.component)
        if declaration is None or not isinstance(address.slot, int):
            return address
        return Address(address.component, slot_of(address.key, declaration.slots), address.key)

    def clear(self) -> None:
        """Remove everything, before all rows are read again."""
        changes = self.placement_changes + 1, self.worker_changes + 1
        self.__init__()  # type: ignore[misc]
        self.placement_changes, self.worker_changes = changes

    def put(self, key: bytes, value: bytes, created: int | None, revision: int, session: int) -> None:
        """Add or update a row. ``created`` is its create revision, or None for an update of a known row."""
        place = self._locate_claim(key)
        if place is not None:
            (component, claims, vacated), slot = place
            self._note_change(component)
            vacated.discard(slot)
            if created is None:
                previous = claims.get(slot)
                created = previous.epoch if previous is not None else revision
            claim = self._last_claim
            if claim.epoch != created or claim.session != session or value != self._last_owner:
                claim = Claim(value.decode(), session, created)
                self._last_claim, self._last_owner = claim, value
                self.claims_made[claim.worker] += 1
            claims[slot] = claim
            return
        name = key.decode()
        if name.startswith(INDEXES):
            self.index_rows[name[len(INDEXES) :]] = value, revision
            self._note_change(name[len(INDEXES) :])
            return
        if name.startswith(PROCESSES):
            process = msgspec.json.decode(value, type=WorkerProcess)
            self.processes[name[len(PROCESSES) :]] = msgspec.structs.replace(process, revision=revision)
            self.process_changes += 1
            return
        self.placement_changes += 1
        self.worker_changes += not name.startswith(PLANS)
        if name.startswith(WORKERS):
            worker = decode_worker(value)
            if created is None:
                previous_worker = self.workers.get(worker.name)
                created = previous_worker.joined if previous_worker is not None else revision
            self.workers[worker.name] = msgspec.structs.replace(worker, joined=created, session=session)
            self.routes[worker.name] = worker.route
        elif name.startswith(PLANS):
            component = name[len(PLANS) :]
            try:
                self.plans[component] = _decode_plan(value)
            except InvalidArgument:  # written by hand or by a later version: compute a new plan
                self.plans.pop(component, None)
            self.plan_revisions[component] = revision
            self._note_change(component)
        elif name.startswith(COMPONENTS):
            component = name[len(COMPONENTS) :]
            self.declarations[component] = unmarked(_declaration_decoder.decode(value))
            self.declaration_revisions[component] = revision
        elif name == HAS_INCOMING:
            self.has_incoming = True
        elif name == IMPORTED:
            self.imported_at = float(value)
        elif name.startswith(CORDONS):
            self.cordons.add(name[len(CORDONS) :])
        elif name.startswith(DRAINS):
            self.drains.add(name[len(DRAINS) :])
        elif name.startswith(PAUSES):
            self.pauses.add(name[len(PAUSES) :])
        elif name.startswith(CERTIFICATES):
            self.certificates[int(name[len(CERTIFICATES) :])] = value

    def delete(self, key: bytes) -> None:
        """Remove a row."""
        place = self._locate_claim(key)
        if place is not None:
            (component, claims, vacated), slot = place
            self._note_change(component)
            if isinstance(slot, int):  # the names of daemons' slots may never come back
                vacated.add(slot)
            claims.pop(slot, None)
            return
        name = key.decode()
        if name.startswith(INDEXES):
            self.index_rows.pop(name[len(INDEXES) :], None)
            self._note_change(name[len(INDEXES) :])
            return
        if name.startswith(PROCESSES):
            self.processes.pop(name[len(PROCESSES) :], None)
            self.process_changes += 1
            return
        self.placement_changes += 1
        self.worker_changes += 1
        if name.startswith(WORKERS):
            self.workers.pop(name[len(WORKERS) :], None)
            self.routes.pop(name[len(WORKERS) :], None)
            self.claims_made.pop(name[len(WORKERS) :], None)
        elif name.startswith(PLANS):
            self.plans.pop(name[len(PLANS) :], None)
            self.plan_revisions.pop(name[len(PLANS) :], None)
        elif name.startswith(COMPONENTS):
            self.declarations.pop(name[len(COMPONENTS) :], None)
            self.declaration_revisions.pop(name[len(COMPONENTS) :], None)
        elif name == HAS_INCOMING:
            self.has_incoming = False
        elif name.startswith(CORDONS):
            self.cordons.discard(name[len(CORDONS) :])
        elif name.startswith(DRAINS):
            self.drains.discard(name[len(DRAINS) :])
        elif name.startswith(PAUSES):
            self.pauses.discard(name[len(PAUSES) :])
        elif name.startswith(CERTIFICATES):
            self.certificates.pop(int(name[len(CERTIFICATES) :]), None)

    def _locate_claim(self, key: bytes) -> tuple[_ComponentClaims, Slot] | None:
        """Parse the key of a claim into its component's claims and its slot. Returns None for any other key."""
        folder, _, number = key.rpartition(b"/")
        try:
            return self._claims_by_folder[folder], self._slot_numbers[number]
        except KeyError:
            if not key.startswith(_CLAIMS_PREFIX):
                return None
        component, _, text = key[len(_CLAIMS_PREFIX) :].decode().partition("/")
        slot = int(text) if text[:1] != "@" else text[1:]
        claims = component, self.claims.setdefault(component, {}), self.vacated.setdefault(component, set())
        if isinstance(slot, int):
            self._claims_by_folder[folder], self._slot_numbers[number] = claims, slot
        return claims, slot

    def claim(self, component: str, slot: Slot) -> Claim | None:
        """Return the claim of a slot, or None if the slot has no owner."""
        claims = self.claims.get(component)
        return None if claims is None else claims.get(slot)

    def _group_workers(self) -> _WorkerGroups:
        if self._grouped_at != self.worker_changes:
            self._groups, self._grouped_at = _WorkerGroups(self.workers.values(), self.drains), self.worker_changes
        return self._groups

    @property
    def workers_with_tasks(self) -> Sequence[Worker]:
        """The workers whose code declares a task."""
        return self._group_workers().with_tasks

    def candidates(self, component: str) -> list[Worker]:
        """Return the workers that may own slots of a component, in the order in which they joined."""
        return self.shared_candidates(component).workers.copy()

    def shared_candidates(self, component: str) -> Candidates:
        """Like :meth:`candidates`, but only the first component pays for the size of the fleet."""
        groups = self._group_workers()
        offers = [
            (key, group[0], offer)
            for key, group in groups.staying.items()
            if (offer := group[0].offers.get(component)) is not None
        ]
        keys = [key for key, worker, offer in offers if not offer.where or set(offer.where) <= set(worker.labels)]
        # If no worker qualifies, fall back to the workers that stand by.
        keys = keys or [key for key, worker, offer in offers if self._stands_by(worker, offer)]
        if (candidates := groups.candidates.get(tuple(keys))) is None:
            candidates = groups.candidates[tuple(keys)] = Candidates([groups.staying[key] for key in keys])
        return candidates

    def may_host(self, worker: Worker, offer: Offer) -> bool:
        """Return whether the labels of a worker let it own slots of a component, at least while no other can."""
        return set(offer.where) <= set(worker.labels) or self._stands_by(worker, offer)

    def _stands_by(self, worker: Worker, offer: Offer) -> bool:
        """Return whether a worker serves a component without having its labels. Any worker takes requests to tasks."""
        return offer.is_standby or offer.task is not None

    def is_undeclared(self, component: str) -> bool:
        """Return whether a stored component is missing from the code of all workers. False while no worker runs."""
        workers = self.workers.values()
        return bool(workers) and component in self.declarations and all(component not in one.offers for one in workers)

    def explain_no_host(self, component: str) -> str:
        """Return which worker to start if the labels of all workers rule out a component, or else an empty string."""
        needs = [
            (offer, worker) for worker in self.workers.values() if (offer := worker.offers.get(component)) is not None
        ]
        if not needs or any(self.may_host(worker, offer) for offer, worker in needs):
            return ""
        where = next((offer.where for offer, _ in needs if offer.where != NOT_DEDICATED), None)
        if where is None:
            return "all workers are dedicated; start one without --dedicated"
        return f"no worker has the labels {', '.join(where)}; {advise_worker(is_django=self.is_django, labels=where)}"

    @property
    def is_django(self) -> bool:
        """Whether a worker of a Django project runs."""
        return any(worker.is_django for worker in self.workers.values())

    def offers(self) -> Iterator[tuple[str, Offer]]:
        """Yield the components and offers of all workers. Workers that share their offers count as one."""
        for offers in self._group_workers().offers.values():
            yield from offers.items()
