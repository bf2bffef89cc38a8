"""A story as plain data: the workflows of a program, the events that meet it, and the settings of its world.

Every option has a default, so a story stays valid if a statement, an event or an option is taken away. ``repr`` gives
the Python expression of a story, which a test can keep.
"""

SETTINGS = {
    "seed": 0,  # of the delays and of the random numbers that Quorate draws
    "store": "cluster",  # or "database"
    "workers": 1,
    "version": 1,  # of the first workers
    "latency": 0.001,  # the usual seconds of one trip
    "commit_latency": 0.002,
    "pass_seconds": 20e-6,  # of each pass of an event loop; in slow ones, more things happen at once
    "skew": 0.0,  # the most by which the wall clock of a new process is wrong
    "stop_seconds": 30.0,
    "seconds": 10.0,  # after which faults and requests end
    "pool": None,  # the bounds of the limit for steps, and the versions "since", "until" and "rate_since"
    "gate": None,  # the same for runs
    "accounts": None,  # the options of the components; None leaves them out
    "schedules": None,  # the options of schedules.declare(); None leaves them out
    "uses_pydantic": False,  # whether the input is a pydantic model with a generated field
    "value_max": 1 << 20,  # of the database
    "outbox": None,  # the options of the team's database; None leaves it out
    "is_observed": False,  # whether the app has middleware and metrics
    "knobs": {},  # constants of Quorate that get other values, so that a small story reaches rare paths
}
VERSIONS = (1, 2, 3)


def _arguments(positional, options):
    return ", ".join([*map(repr, positional), *(f"{name}={value!r}" for name, value in options.items())])


class Node:
    """A workflow or one of its statements, with the blocks of statements inside it. ``program.py`` has the kinds."""

    def __init__(self, kind, *blocks, **options):
        self.kind, self.blocks, self.options = kind, blocks, options

    def walk(self):
        yield self
        for block in self.blocks:
            for node in block:
                yield from node.walk()

    def __repr__(self):
        return f"Node({_arguments((self.kind, *self.blocks), self.options)})"


class Event:
    """A request of ``callers.py`` or a fault of ``faults.py``, some seconds after the workers have started.

    With ``cue``, it waits from then on for such a moment of its ``run`` (or of the key ``of``), and lets ``skip`` of
    them pass. It then happens after ``delay``. A fault without a ``worker`` hits the worker of its cue.
    """

    def __init__(self, at, action, **options):
        self.at, self.action, self.options = at, action, options

    def __repr__(self):
        return f"Event({_arguments((self.at, self.action), self.options)})"

    def __str__(self):
        options = dict(self.options)
        cue, skip, delay = options.pop("cue", ""), options.pop("skip", 0), options.pop("delay", 0)
        subject = options.pop("of", None) or options.get("run", "anything")
        moment = f", {f'{delay} s after' if delay else 'at'} cue {skip + 1} '{cue}' of {subject}" if cue else ""
        return f"{self.at:6.2f} s{moment}: {self.action}({_arguments((), options)})"


class Story:
    """``workflows`` maps a name to a node of the kind "workflow". A workflow starts only those behind it.

    The last one may be of the kind "task", whose only statement is a step.
    """

    def __init__(self, workflows, events, **settings):
        if unknown := settings.keys() - SETTINGS.keys():
            raise ValueError(f"unknown setting: {min(unknown)!r}; use one of: {', '.join(SETTINGS)}")
        self.workflows, self.events, self.settings = workflows, events, settings
        vars(self).update(SETTINGS | settings)

    def nodes(self):
        return (node for workflow in self.workflows.values() for node in workflow.walk())

    def __repr__(self):
        return f"Story({_arguments((self.workflows, self.events), self.settings)})"
