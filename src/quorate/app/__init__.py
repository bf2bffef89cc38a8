"""A framework for distributed services: components that are placed on workers, activated by key, moved and called.

::

    import quorate.app as q

    app = q.App("shop")

    @app.sharded(slots=1024)
    class Cart(q.Component[str]):
        @q.call
        async def add(self, cents: int) -> int: ...

    async with app.run("quorate://h1:7400"):
        total = await Cart.at("anna").add(1290)

A good order to read the package, from the declaration of a component to its state::

    application.py   App: declares components, starts workers and clients
    component.py     Component: the base class, and Component.at()
    methods.py       @call, @read, @cast, @stream; arguments and results as msgspec codecs
    definition.py    a declared component: kind, slots, keys; the references that at() returns
    running.py       a running app: starts and stops everything below
    addresses.py     the address at which a worker listens
    sync.py          the same for programs without an event loop

    calls.py         outgoing calls: find the owner of a slot, send, retry
    peers.py         connections to other workers, and the calls in flight on them
    wire.py          messages and frames
    encryption.py    TLS between workers
    server.py        the listening side: authenticates peers and dispatches their messages
    host.py          the slots that this worker owns, and the activations in them
    incoming.py      incoming calls: decoded, run, answered; idempotent ones take effect once
    activation.py    one active key: its queue, its running calls, its timers, its life cycle
    task_pool.py     runs the first step of a call without creating a task for it
    deadlines.py     one timer for the deadlines of all calls
    waiting.py       a wait with a time limit that can always be cancelled
    state.py         the fenced state of a key
    reminders.py     durable timers of keys
    problems.py      what fails in this worker, for `quorate app status`
    topics.py        broadcasts
    context.py       the context of a running call: its app, deadline and chain of callers

Jobs::

    schedule.py      when jobs are due, and which runs to start; pure
    jobs.py          the component that owns each job, and the clock that wakes it

Placement of slots on workers::

    table.py         the workers, plans and claims in the store; pure
    placement.py     decides what to plan, claim and hand over next; pure
    watcher.py       keeps the table up to date with one watch
    membership.py    joins the app in one session, and carries the decisions out

The pure files read no clock and use neither sockets nor the cluster. The package is plain Python on top of the public
asyncio client.
"""

from __future__ import annotations

try:
    import msgspec as _msgspec
except ImportError as error:
    raise ImportError("quorate.app needs msgspec: pip install msgspec cronsim") from error

from quorate.app.application import App
from quorate.app.jobs.component import Run
from quorate.app.model.component import Component
from quorate.app.model.methods import call, cast, read, stream
from quorate.app.running import Running

__all__ = ["App", "Component", "Run", "Running", "call", "cast", "read", "stream"]

del _msgspec
