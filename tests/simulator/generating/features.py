"""The features that a generated test case (a story) can have, and the random subset of them that one seed enables.

This is swarm testing. A story with only a few features uses each of them several times. So those features are likely to
interact, which would be rare if every story drew from all features.
"""

import random

SIMPLE_STATEMENTS = {
    "step": 6, "call": 2, "read": 0.5, "sleep": 2, "signal": 2, "child": 4, "undo": 2, "emit": 2, "log": 1.5,
    "now": 0.5, "decline": 0.4, "bug": 1, "restart": 1,
}  # fmt: skip
"""The statements that contain no other statements, with their weights in a random choice."""
COMPOUND_STATEMENTS = {
    "repeat": 1, "patch": 3, "try": 2, "finally": 3, "locked": 0.5, "wait_for": 1, "gather": 3, "race": 1,
    "background": 1, "map": 2, "timeout": 1.5, "group": 1.5,
}  # fmt: skip
"""The statements that contain other statements, with their weights in a random choice."""
REQUESTS = {
    "signal": 3, "cancel": 3, "resume": 4, "repair": 3, "end": 1, "erase": 0.7, "start": 2, "result": 1.5,
    "status": 0.5, "read": 2, "check": 0.7, "list_runs": 0.2, "pause_limit": 1, "look_at_limit": 1,
    "drop_for_limits": 0.5, "call": 4, "send": 2, "look": 1, "settle": 0.7,
}  # fmt: skip
"""The kinds of request, with their weights. "resume" and "repair" both resume a run; only "repair" sets from_step."""
FAULTS = {
    "join": 2, "stop": 2, "drain": 1, "kill": 3, "pause": 1.5, "block": 0.7, "jump": 1, "cut_off": 1, "isolate": 1,
    "reset": 1, "lag": 1, "spoil": 6, "fill_store": 1, "fail_reads": 1, "take_store_down": 1, "pass_hours": 0.7,
    "end_session": 1,
}  # fmt: skip
"""The methods of ``Faults`` that a seed may choose, with their weights."""
OPTIONS = (
    "failures", "declines", "decisions", "bad values", "crashes", "lingering", "stubborn", "timeouts", "stuck steps",
    "concurrency", "pool", "gate", "acquire", "outputs", "accounts", "groups", "after", "deadline", "shared child",
    "deployments", "rollbacks", "skew", "long waits", "short retention", "tenant", "decorator", "knobs", "observers",
    "typed arguments", "pydantic", "padding", "small store", "self-cancel",
)  # fmt: skip
"""The features that are simply on or off for a seed. "pool" is a limit on steps, and "gate" is a limit on runs."""
THEMES = {
    "cancels": "cancel, deadline, finally, map, gather, try, undo, restart, bug, failures, stubborn, self-cancel",
    "repairs": "resume, repair, failures, bug, stuck steps, gather, group, try, finally, signal, undo, log, deadline",
    "families": "child, shared child, short retention, restart, resume, repair, failures, start, gather, repeat, sleep",
    "time": "sleep, signal, timeout, wait_for, race, after, deadline, kill, take_store_down, repair, gate, knobs",
    "deployments": "deployments, rollbacks, patch, bug, typed arguments, pydantic, start, call, accounts, log, check",
    "limits": "pool, gate, groups, concurrency, pause_limit, look_at_limit, drop_for_limits, lingering, gather, knobs",
    "outputs": "outputs, emit, read, failures, bug, finally, resume, repair, deployments, gather, restart",
    "messages": "accounts, call, send, settle, look, spoil, signal, short retention, erase",
    "moves": "join, stop, drain, kill, pause, cut_off, end_session, gather, log, failures, result, timeouts, crashes",
    "requests": "start, signal, result, end, short retention, spoil, isolate, lag, padding, knobs, small store",
}
"""Groups of related features. A seed enables most features of one or two themes, and a few of the others."""
KINDS_NEEDING_OPTION = {
    "accounts": (["call", "read"], ["call", "send", "look", "settle"]),
    "outputs": (["emit"], ["read"]),
    "deployments": (["patch"], []),
    "pool": ([], ["look_at_limit"]),
    "gate": ([], ["drop_for_limits"]),
}
"""For a name in ``OPTIONS``: the kinds of statement and the kinds of request that need that option to be enabled."""
LONG_SECONDS = 3000
"""A duration so long that it elapses only when the simulation makes the clock jump ahead."""


class Features:
    """The features that one seed enables, and its random choices.

    ``statements``, ``requests`` and ``faults`` map each enabled kind to its weight.
    """

    def __init__(self, seed, theme_weights):
        self.rng = random.Random(seed)
        self.themes = [self.pick(theme_weights) for _ in range(2)]
        self._favored = {name for theme in self.themes for name in THEMES[theme].split(", ")}
        self.options = set(self._random_subset(dict.fromkeys(OPTIONS)))
        self.statements = self._random_subset(SIMPLE_STATEMENTS | COMPOUND_STATEMENTS) | {
            "step": SIMPLE_STATEMENTS["step"]
        }
        self.requests, self.faults = self._random_subset(REQUESTS), self._random_subset(FAULTS)
        for option in KINDS_NEEDING_OPTION.keys() - self.options:
            for kinds, names in zip((self.statements, self.requests), KINDS_NEEDING_OPTION[option], strict=True):
                for name in names:
                    kinds.pop(name, None)
        if not self.options & {"pool", "gate"}:
            self.requests.pop("pause_limit", None)

    def _random_subset(self, weights):
        base_chance = self.rng.choice([0.1, 0.2, 0.4])
        return {
            name: weight
            for name, weight in weights.items()
            if self.rng.random() < (0.75 if name in self._favored else base_chance)
        }

    def has(self, option, chance=1.0):
        """Return True with the probability ``chance`` if the option is enabled, and otherwise False."""
        return option in self.options and self.happens(chance)

    def happens(self, chance):
        return self.rng.random() < chance

    def one_of(self, *values):
        return self.rng.choice(values)

    def pick(self, weights):
        """Return a random key of ``weights``, chosen by its weight."""
        return self.rng.choices(list(weights), list(weights.values()))[0]

    def maybe(self, chance, **choices):
        """Return a dict that has each keyword with the probability ``chance``, set to a random item of its list.

        For example, ``maybe(0.3, x=[1, 2])`` returns {"x": 1} or {"x": 2} in 30% of calls, and otherwise {}.
        """
        return {name: self.rng.choice(values) for name, values in choices.items() if self.happens(chance)}

    def between(self, least, most):
        return round(self.rng.uniform(least, most), 2)

    def duration(self):
        return LONG_SECONDS if self.has("long waits", 0.2) else self.one_of(0.05, 0.3, 1, 1, 2, 4)

    def start_options(self):
        options = self.maybe(0.7, group=["x", "y"]) | self.maybe(0.3, priority=[1]) if self.has("groups") else {}
        names = (name for name in ("after", "deadline") if self.has(name, 0.4))
        return options | {name: self.duration() * self.happens(0.85) for name in names}
