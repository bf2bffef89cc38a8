"""A story is one test case as plain data: the workflows of a program, timed requests and faults, and settings.

Every option has a default, so a story stays valid if a statement, an event or an option is removed. ``repr`` returns
the story as a Python expression, which can be pasted into a test. docs/internals/simulator.md is the introduction.
"""

SETTINGS = {
    "seed": 0,  # seeds the simulated delays and Quorate's own random numbers
    "store": "cluster",  # or "database"
    "workers": 1,
    "version": 1,  # the version of the program that the first workers run
    "latency": 0.001,  # the typical one-way delay of the network, in seconds
    "commit_latency": 0.002,
    "pass_seconds": 20e-6,  # how long one event loop iteration takes; a longer one batches more callbacks
    "skew": 0.0,  # the largest error of a new process's wall clock, in seconds
    "stop_seconds": 30.0,
    "frozen_seconds": (60.0,),  # the workers get these values in turn
    "machines": None,  # how many machines the workers share; None gives each worker its own
    "has_local_node": True,  # whether the cluster ends the session of a killed process at once, not after its lease
    "seconds": 10.0,  # no fault or request begins after this time, unless its event has a delay
    "pool": None,  # the options of the app.limit() that steps use (spelling.LIMIT_OPTIONS); None leaves it out
    "gate": None,  # the options of the app.limit() that whole runs use, in the same form as "pool"
    "queues": None,  # the options of the declared queues (spelling.QUEUE_OPTIONS); None leaves them out
    "accounts": None,  # the options of accounts.declare_accounts(); None leaves its components out
    "schedules": None,  # the options of schedules.declare(); None leaves them out
    "uses_pydantic": False,  # whether a run's input is a pydantic model, with a field whose default is random
    "has_loose_defaults": False,  # whether tasks and steps have parameters such as `tags: list[str] = None`
    "value_max": 1 << 20,  # the largest value that the "database" store accepts, in bytes
    "outbox": None,  # the options of AppDatabase, the app's own SQL database; None leaves it out
    "is_observed": False,  # whether the app declares a middleware and app.statistics()
    "message_seconds": 0.0,  # how long a middleware delays each message, and so each start from a row
    "knobs": {},  # overrides for constants of quorate.app, so that a small story reaches rare code paths
}


def _format_arguments(positional, options):
    return ", ".join([*map(repr, positional), *(f"{name}={value!r}" for name, value in options.items())])


class Node:
    """A workflow or a statement, with its nested blocks of statements. ``spelling.OPTIONS`` lists the kinds."""

    def __init__(self, kind, *blocks, **options):
        self.kind, self.blocks, self.options = kind, blocks, options

    def walk(self):
        yield self
        for block in self.blocks:
            for node in block:
                yield from node.walk()

    def __repr__(self):
        return f"Node({_format_arguments((self.kind, *self.blocks), self.options)})"


class Event:
    """A request (``callers.py``) or a fault (``faults.py``), ``at`` seconds after the workers have started.

    These options postpone the event further, until a certain moment:

    * ``cue``: the kind of moment to wait for, such as a commit; see ``spelling.CUES``.
    * ``of``: only moments of runs or keys whose name has this prefix count. It defaults to the option ``run``.
    * ``skip``: how many such moments to ignore first.
    * ``delay``: how many seconds after the moment the event happens.

    A fault without the option ``worker`` hits the worker in which that moment occurred.
    """

    def __init__(self, at, action, **options):
        self.at, self.action, self.options = at, action, options

    def __repr__(self):
        return f"Event({_format_arguments((self.at, self.action), self.options)})"

    def __str__(self):
        options = dict(self.options)
        cue, skip, delay = options.pop("cue", ""), options.pop("skip", 0), options.pop("delay", 0)
        subject = options.pop("of", None) or options.get("run", "anything")
        moment = f", {f'{delay} s after' if delay else 'at'} cue {skip + 1} '{cue}' of {subject}" if cue else ""
        return f"{self.at:6.2f} s{moment}: {self.action}({_format_arguments((), options)})"


class Story:
    """One test case. ``workflows`` maps each name to a ``Node`` of the kind "workflow".

    A workflow's child runs always belong to the next workflow in ``workflows``. The last ``Node`` may instead be of the
    kind "task", and its only statement is then a step. The tasks of ``program.QUEUED_TASKS`` may follow it.
    """

    def __init__(self, workflows, events, **settings):
        if unknown := settings.keys() - SETTINGS.keys():
            raise ValueError(f"unknown setting: {min(unknown)!r}; use one of: {', '.join(SETTINGS)}")
        self.workflows, self.events, self.settings = workflows, events, settings
        vars(self).update(SETTINGS | settings)

    def nodes(self):
        return (node for workflow in self.workflows.values() for node in workflow.walk())

    def __repr__(self):
        return f"Story({_format_arguments((self.workflows, self.events), self.settings)})"
