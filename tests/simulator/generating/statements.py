"""Generates random statements for a workflow from the enabled ``Features``. ``program.py`` turns them into Python."""

from simulator.generating.features import COMPOUND_STATEMENTS
from simulator.stories.story import Node

CLEAN_UP = {"step": 4, "call": 1, "sleep": 1, "emit": 2, "log": 1}
"""The statements that an ``except`` or ``finally`` block may contain, with their weights in a random choice."""
BEHAVIORS_BY_OPTION = {
    "declines": ["decline"],
    "decisions": ["retry later", "give up", "pause the pool"],
    "crashes": ["crash"],
    "bad values": ["return a huge result", "decline with a huge error", "decline with half an emoji"],
    "lingering": ["linger"],
}
"""For each option of ``Features``, the behaviors that it allows in a step's attempts; see ``spelling.PLAN_WORDS``."""


class Statements:
    """Generates the statements of one workflow. The story's last workflow (``is_last``) starts no child runs."""

    def __init__(self, features, is_last):
        self._features, self.is_last, self._statements_left = features, is_last, 0

    def random_block(self, count):
        """Return a block for the body of ``run()``, with about ``count`` statements including the nested ones."""
        self._statements_left, block = count, []
        while self._statements_left > 0:
            block += self._block(0, frozenset())
        return block

    def _block(self, depth, within):
        return [node for _ in range(self._features.one_of(1, 2)) for node in self._statement(depth, within)]

    def _statement(self, depth, within):
        """Return the nodes of one random statement.

        The set ``within`` describes the enclosing code. It contains "branch" if that code runs in an asyncio task other
        than the main task of ``run()``, and "lock" if that code holds the workflow's ``asyncio.Lock``.
        """
        features = self._features
        self._statements_left -= 1
        excluded = {"restart"} if "branch" in within else set()
        excluded |= {"locked"} if "lock" in within else set()
        excluded |= {"child"} if self.is_last else set()
        excluded |= COMPOUND_STATEMENTS.keys() if depth >= 2 or self._statements_left < -2 else set()
        kind = features.pick({kind: weight for kind, weight in features.statements.items() if kind not in excluded})
        if kind in COMPOUND_STATEMENTS:
            return [self._compound_statement(kind, depth + 1, within)]
        if kind == "restart":  # a run must await something before it restarts
            return [self.step(), Node("restart", **features.maybe(0.3, rounds=[2]))]
        return self._child_statements(within) if kind == "child" else [self.leaf(kind)]

    def _compound_statement(self, kind, depth, within):
        def branches(count):
            blocks = [self._block(depth, within | {"branch"}) for _ in range(count)]
            chance = 0.4 * ("finally" in features.statements)
            return [
                [Node("finally", branch, self.clean_up())] if features.happens(chance) else branch for branch in blocks
            ]

        features, maybe = self._features, self._features.maybe
        error_options = {"return_exceptions": True} | maybe(0.4, reraises=[True]) if features.happens(0.3) else {}
        if kind in ("gather", "group", "race"):
            return Node(kind, *branches(features.one_of(2, 2, 3)), **error_options if kind == "gather" else {})
        if kind == "map":
            return Node(kind, *branches(1), **maybe(0.6, count=[0, 3, 4, 5], window=[1, 2, 2, 3]), **error_options)
        if kind in ("background", "wait_for"):
            return Node(kind, *branches(1), **{"seconds": features.duration()} if kind == "wait_for" else {})
        block = self._block(depth, within | {"lock"} if kind == "locked" else within)
        if kind == "patch":
            if "signal" in features.statements and features.happens(0.4):  # version 1 lacks the signal "extra"
                block.append(Node("signal", name="extra", timeout=2))
            if not self.is_last and features.happens(0.3):
                block += [Node("child", how="start"), Node("child", how="signal", name="extra")]
            old_block = self._block(depth, within) if features.happens(0.4) else []
            return Node(kind, block, old_block, **maybe(0.2, since=[3]))
        if kind == "finally":
            return Node(kind, block, self.clean_up())
        if kind == "try":
            catches = features.one_of("failures", "failures", "cancel", "all")
            reraises = features.happens(0.3) or ("branch" in within and catches != "failures")
            return Node(kind, block, self.clean_up(), catches=catches, **{"raises": True} if reraises else {})
        options = {"timeout": {"seconds": features.duration()}, "repeat": maybe(0.3, count=[3])}
        return Node(kind, block, **options.get(kind, {}))

    def clean_up(self):
        """Return one or two random statements for an ``except`` or ``finally`` block."""
        features = self._features
        kinds = {kind: weight for kind, weight in CLEAN_UP.items() if kind in features.statements}
        return [self.leaf(features.pick(kinds)) for _ in range(features.one_of(1, 1, 2))]

    def leaf(self, kind):
        """Return a statement of a ``kind`` that has no nested blocks, with random options."""
        features, maybe = self._features, self._features.maybe
        if kind == "step":
            return self.step()
        if kind == "undo":
            how = features.one_of("step", "step", "call", "cancel")
            options = self.step().options if how == "step" else self._call_options() if how == "call" else {}
            return Node(kind, how=how, **{name: options[name] for name in options if name != "timeout"})
        options = {
            "call": self._call_options,
            "read": lambda: maybe(0.5, account=["b"]),
            "sleep": lambda: {"seconds": features.duration()} | maybe(0.4, is_timer=[True]),
            "signal": lambda: maybe(0.6, timeout=[features.duration()]) | maybe(0.15, name=["stop"]),
            "bug": lambda: {"until": 2} if features.has("deployments", 0.8) else {},
        }
        return Node(kind, **options.get(kind, dict)())

    def step(self):
        features, options, plan = self._features, self._features.maybe(0.6, seconds=[0.05, 0.3, 1, 1, 3]), []
        if features.has("failures", 0.5):
            options["attempts"] = attempts = features.one_of(1, 1, 2, 3)
            plan += ["fail"] * features.one_of(1, attempts, attempts)
            options |= {"on_exhausted": "stuck"} if features.has("stuck steps", 0.5) else {}
        plan += [features.one_of(*words) for option, words in BEHAVIORS_BY_OPTION.items() if features.has(option, 0.15)]
        if plan:
            options |= {"plan": tuple(plan)} | features.maybe(0.4, is_selective=[True])
        if features.has("timeouts", 0.3):
            options |= {"timeout": features.one_of(0.5, 2), "attempts": options.get("attempts", 2)}
        extras = {
            "concurrency": {"concurrency": features.one_of(1, 2)}, "stubborn": {"is_stubborn": True},
            "pool": {"limit": True}, "outputs": {"emits": features.one_of(1, 3)}, "padding": {"padding": 1500},
        }  # fmt: skip
        for option, extra in extras.items():
            options |= extra if features.has(option, 0.5) else {}
        if features.has("acquire", 0.3) and "limit" not in options:
            options["acquires"] = True
        return Node("step", **options, **self._order_option(), **features.maybe(0.07, calls=[True]))

    def _order_option(self):
        return {"takes_order": True} if self._features.has("typed arguments", 0.7) else {}

    def _call_options(self):
        features = self._features
        plan = {"plan": ("fail",) * features.one_of(1, 3)} if features.has("failures", 0.3) else {}
        plan = {"plan": ("decline",)} if features.has("declines", 0.2) else plan
        return plan | features.maybe(0.4, account=["b"], seconds=[0.3, 1.0]) | self._order_option()

    def _child_statements(self, within):
        features, one_of = self._features, self._features.one_of
        child_options = {"is_shared": True} if features.has("shared child", 0.7) else features.maybe(0.3, child=[2])
        timeout = features.maybe(0.2, timeout=[features.duration()])
        if (choice := features.rng.random()) < 0.45:
            return [Node("child", **child_options, **timeout, **features.start_options())]
        if choice < 0.55 and "restart" in features.statements and "branch" not in within:
            first_round = [Node("child", how="start", **child_options), Node("step"), Node("restart")]
            return [Node("rounds", first_round, [Node("child", how="result", **child_options)])]
        if choice < 0.65:
            return [Node("child", how=one_of("result", "result", "signal", "cancel", "status"), **child_options)]
        between = [Node("child", how=one_of("signal", "cancel", "status"), **child_options), self.leaf("sleep")]
        return [
            Node("child", how="start", **child_options, **features.start_options()),
            *features.rng.sample(between, one_of(0, 1, 1)),
            *[Node("child", how="result", **child_options, **timeout)] * one_of(0, 1, 1),
        ]
