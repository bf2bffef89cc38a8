"""What programs often look like, each with the callers, operators and faults that it meets.

Statements that are drawn one by one rarely add up to a saga, or to a fallback that an operator then repairs. So most
workflows have an idiom in their middle. Its gaps, its times and all that surrounds it are still drawn.
"""

import collections

from simulator.features import BLOCKS, LONG_SECONDS
from simulator.program import SHARED_ID
from simulator.story import Event, Node

IDIOMS = collections.defaultdict(list)
"""The idioms of each theme."""


def idiom(*themes):
    def add(function):
        for theme in themes:
            IDIOMS[theme].append(function)
        return function

    return add


class Draft:
    """One workflow and its runs. An idiom returns statements, and adds to the ``events`` and the story's settings."""

    def __init__(self, features, statements, plot, settings, name, runs):
        self.features, self.statements, self.plot, self.settings = features, statements, plot, settings
        self.name, self.runs = name, runs
        self.child = chr(ord(name) + 1)
        """The name of the next workflow."""
        self.one_of, self.maybe, self.between = features.one_of, features.maybe, features.between
        self.options, self.events = {}, []
        self.starts = 0.0, 1.0
        """The interval in which the runs start."""

    def needs(self, *options, **settings):
        """Switch options on, and give settings a value. The bounds of a limit are one of these."""
        self.features.options.update(options, settings.keys() & {"pool", "gate"})
        self.settings.update(settings | {"knobs": self.settings["knobs"] | settings.get("knobs", {})})

    def keep_calm(self):
        """Draw no further faults, because the laws judge delays only while nothing is wrong."""
        self.features.faults = {}

    def add(self, at, action, **options):
        self.events.append(Event(at, action, **options))

    def ask(self, action, least=0.0, most=0.0, **options):
        """Add a request for most runs, at some time within an interval. A list stands for one of its values."""
        for run in self.runs:
            if self.features.happens(0.8):
                chosen = {name: self.one_of(*one) if isinstance(one, list) else one for name, one in options.items()}
                self.add(self.between(least, most), action, run=run, **chosen)

    def repair(self, *from_steps):
        for run in self.runs:
            self.events += self.plot.repairs(run, from_steps)

    def step(self, *seconds, **options):
        return Node("step", **{"seconds": self.one_of(*seconds)} if seconds else {}, **options)

    def failing(self, times=1, **options):
        return self.step(0, 0.3, attempts=1, plan=("fail",) * times, **options)

    def any_step(self):
        return self.statements.step() if self.features.happens(0.3) else self.step(0, 0.3)

    def timeout(self, block, seconds):
        return Node(self.one_of("wait_for", *["timeout"] * ("timeout" in BLOCKS)), block, seconds=seconds)


# Cancels and clean-ups


@idiom("cancels", "time")
def map_that_cleans_up(draft):
    release = [draft.one_of(draft.failing(is_selective=True), draft.failing(), draft.any_step()), draft.any_step()]
    item = Node("finally", [draft.one_of(draft.step(3), Node("sleep", seconds=4))], release)
    options = {"count": 3, "window": draft.one_of(1, 1, 2, 3)} | draft.maybe(0.8, return_exceptions=[True])
    draft.ask("cancel", 1, 4)
    mapping = Node("map", [item], **options)
    return [draft.one_of(mapping, draft.timeout([mapping], 2))]


@idiom("cancels", "deployments")
def bug_beside_other_work(draft):
    draft.needs("accounts", commit_latency=draft.one_of(0.01, 0.05))
    other = draft.one_of(draft.step(1), Node("call", seconds=2.0, account=draft.one_of("a", "b")))
    bug = Node("bug", **draft.maybe(0.4 * draft.features.has("deployments"), until=[2]))
    if other.kind == "step":
        draft.ask("cancel", cue="attempt ends")
    else:
        draft.ask("cancel", cue="stuck", delay=[0.1, 2.0])
    draft.ask("resume", cue="stuck", delay=4.0)
    return [Node("undo"), Node("gather", [draft.step(1), bug], [other, *draft.statements.clean_up()])]


@idiom("cancels", "repairs")
def last_attempt_that_is_slow_to_stop(draft):
    draft.keep_calm()
    draft.ask(draft.one_of("cancel", "cancel", "end"), cue="attempt", delay=[0.3, 1.0])
    draft.repair(None, 1)
    return [draft.step(2, attempts=1, plan=("fail",), on_exhausted="stuck", is_stubborn=True)]


@idiom("cancels")
def restart_that_cleans_up(draft):
    draft.ask("cancel", 0.5, 3)
    return [Node("finally", [draft.any_step(), Node("restart")], [draft.step(1, 2)])]


# Repairs


@idiom("repairs", "cancels")
def saga(draft):
    plan = draft.one_of((), ("give up",), ("give up",), ("fail",), ("decline",))
    draft.options |= draft.maybe(0.5, cancels_itself=[True])
    draft.repair(None, 1, 2, 2)
    return [draft.any_step(), Node("undo", plan=plan), draft.one_of(draft.failing(), Node("decline"))]


@idiom("repairs")
def fallback_beside_a_failure(draft):
    fallback = Node("try", [draft.failing(9)], [draft.any_step()])
    draft.repair(None, None, None, 2)
    branches = [draft.failing()], [draft.step(0, 1, 1), fallback]
    return [Node("finally", [Node("gather", *branches, return_exceptions=True, reraises=True)], [Node("log")])]


@idiom("repairs", "deployments")
def alert_behind_a_patch(draft):
    draft.needs(**draft.maybe(0.8, version=[2]))
    draft.repair(None, None, 2)
    handler = [Node("patch", [draft.any_step()], [])]
    return [draft.any_step(), Node("try", [draft.failing()], handler, raises=True)]


@idiom("repairs", "moves")
def stuck_runs_that_move(draft):
    draft.needs(store="database", latency=draft.one_of(0.01, 0.03))
    draft.add(3.0, draft.one_of("stop", "kill"))
    draft.ask("resume", 3, 3, cue="read", from_step=1)
    return [draft.step(), Node("bug")]


@idiom("repairs", "time")
def approval_that_times_out(draft):
    draft.repair(1, 2, 2)
    draft.ask("signal", 2, 7)
    return [draft.any_step(), Node("signal", timeout=draft.one_of(1, 2))]


# Families


@idiom("families", "repairs")
def child_beside_a_failure(draft):
    draft.repair(None, None, 2)
    for run in () if draft.statements.is_last else draft.runs:
        child = f"{draft.child}{run[1:]}.1"
        draft.add(0.0, draft.one_of("end", "cancel", "signal"), run=child, cue="failed", of=run)
    return [Node("child", how="start"), draft.failing(), Node("log"), Node("child", how="result")]


@idiom("families", "requests")
def child_that_callers_share(draft):
    draft.needs(store="database", commit_latency=draft.one_of(0.01, 0.05))
    child, draft.starts = f"{draft.child}/{SHARED_ID}", (0.0, 0.3)
    if not draft.statements.is_last:
        draft.add(0.0, "execute", run=child)
        draft.add(draft.between(0.3, 0.9), draft.one_of("end", "end", "cancel"), run=child)
    return [Node("child", is_shared=True)]


@idiom("families")
def child_in_each_round(draft):
    draft.needs("short retention", seconds=20.0)
    draft.repair(None, 1, 1)
    child, pause = Node("child", **draft.maybe(0.3, is_shared=[True])), Node("sleep", seconds=4)
    restart = Node("rounds", [draft.failing(), pause, Node("restart")], [])
    return [child, draft.one_of(restart, restart, Node("repeat", [pause, child]))]


# Time


@idiom("time", "deployments")
def signal_for_a_stuck_run(draft):
    draft.needs(version=1)
    draft.ask("signal", 1, 3)
    draft.add(draft.between(3, 4), "deploy")
    return [draft.any_step(), Node("bug", until=2), Node("signal", timeout=draft.one_of(0.3, 1))]


@idiom("time")
def timeout_in_an_outage(draft):
    draft.starts = 0.0, 0.5
    draft.ask("signal", 0.5, 1.4)
    draft.add(1.4, draft.one_of("take_store_down", "take_store_down", "pause"), seconds=draft.one_of(3.0, 7.0))
    return [draft.timeout([Node("sleep", seconds=2), Node("signal"), draft.any_step()], 3)]


# Deployments


@idiom("deployments", "moves")
def patch_before_a_running_step(draft):
    """In the end the patch loses its flag if the story has anything unplanned."""
    draft.features.faults = {kind: 1 for kind in draft.features.faults if kind in ("join", "stop", "drain")}
    draft.add(draft.between(1, 2), "deploy")
    return [draft.step(0, 1), Node("patch", [draft.step()], [], is_behind_flag=True), draft.step(3, 5)]


@idiom("deployments")
def rollback_and_second_try(draft):
    draft.needs(version=2, seconds=20.0)
    draft.add(draft.between(0.5, 2), "deploy", version=1)
    draft.add(draft.between(5, 7), "deploy")
    patch = Node("patch", [draft.step(0, 3)], draft.one_of([], [draft.step(5)]))
    return [draft.one_of(Node("sleep", seconds=4), draft.step(0, 1)), patch, draft.step(5)]


@idiom("deployments")
def call_whose_type_changes(draft):
    draft.needs("accounts", "typed arguments")
    draft.add(draft.between(0.5, 2), "deploy", version=draft.one_of(2, 3))
    draft.add(1.0, "kill", cue="call", of="Account/", delay=0.01, skip=draft.one_of(0, 1, 2))
    return [Node("repeat", [Node("call", takes_order=True, seconds=draft.one_of(0, 0.3))], count=3)]


# Moves and deaths


@idiom("moves", "outputs")
def busy_runs_that_move(draft):
    draft.needs(commit_latency=draft.one_of(0.01, 0.05, 0.15), **draft.maybe(0.7, pass_seconds=[0.003]))
    for _ in range(draft.one_of(2, 3, 4)):
        action = draft.one_of("stop", "stop", "drain", "join")
        draft.add(draft.between(1, 4), action, **{} if action == "join" else {"worker": draft.one_of(0, 1)})
    for _ in range(3):
        draft.ask("signal", 1, 5)
    item = [draft.step(0.05, 0.3), Node("log"), draft.step(0.3, 1, plan=draft.one_of((), ("fail",))), Node("log")]
    return [Node("repeat", [Node("map", item, count=4)])]


@idiom("moves")
def long_step_in_many_outages(draft):
    draft.needs(workers=1)
    for number in range(4):
        draft.add(1.5 + 1.5 * number, "end_session")
    return [draft.step(attempts=1, plan=("linger",) * 4)]


@idiom("moves")
def step_that_kills_its_workers(draft):
    draft.needs(seconds=20.0, workers=1)
    del draft.runs[1:]
    innocent = [draft.step(attempts=1, plan=("linger",) * 3)]
    branches = [innocent, [draft.step(0.3, attempts=1, plan=("crash",) * 9)], innocent]
    return [Node("gather", *branches[draft.one_of(0, 1) :], return_exceptions=True)]


@idiom("moves", "requests")
def stop_that_meets_a_fault(draft):
    draft.needs(workers=2)
    draft.ask("result", 1, 2)
    fault = draft.one_of("end_session", "end_session", "pause", "cut_off", "kill", "reset")
    draft.add(1.8, "stop")
    draft.add(2.0, fault, worker="stopping", **{"seconds": 6.0} if fault in ("pause", "cut_off") else {})
    return [draft.step(5, 12)]


# Outputs


@idiom("outputs", "deployments")
def items_around_a_bug(draft):
    draft.needs(version=1)
    draft.add(draft.between(1, 4), "deploy")
    draft.ask("read", 1, 3)
    return [draft.any_step(), Node("finally", [Node("bug", until=2), Node("emit")], [Node("emit")])]


@idiom("outputs", "repairs")
def items_that_are_repaired(draft):
    draft.repair(None, None, 2, 3)
    draft.ask("read", 1, 5)
    branches = [draft.failing(2), Node("emit")], [draft.step(0.3, 1), Node("emit")]
    return [Node("gather", *branches, return_exceptions=True, reraises=True)]


@idiom("outputs")
def many_items(draft):
    draft.needs(knobs={"workflows.journal.output_log.ITEMS_MAX": 40})
    draft.repair(1, 1, 2)
    return [draft.step(0, emits=draft.one_of(15, 30)), Node("emit"), draft.failing(2)]


# Requests


@idiom("requests", "messages")
def votes(draft):
    draft.needs("accounts")
    for name in ("go", "stop", "go"):
        draft.ask("signal", 1, 3, name=name, key=[1, 1, 2])
    draft.ask("send", 2, 6, how="signal")
    return [Node("signal"), Node("signal", name="stop", timeout=2)]


@idiom("requests")
def callers_that_wait(draft):
    draft.needs(commit_latency=draft.one_of(0.01, 0.05))
    for run in draft.runs:
        draft.add(at := draft.between(0, 2), "execute", run=run, input=1)
        draft.add(at + 0.5, draft.one_of("end", "end", "cancel"), run=run)
    draft.starts = 4.0, 5.0
    return [draft.step(1, 3)]


@idiom("requests")
def large_result_that_is_read_again(draft):
    draft.needs(store="database", knobs={"workflows.definition.IDLE_SECONDS": 0.2})
    draft.add(3.0, "fail_reads", seconds=4.0)
    for _ in range(3):
        draft.ask("result", 3, 6)
    return [draft.step(padding=1500)]


@idiom("requests")
def starts_that_are_repeated(draft):
    draft.needs(knobs={"workflows.definition.IDLE_SECONDS": 0.2})
    draft.ask(draft.one_of("start", "execute"), input=1)
    if draft.features.happens(0.5):
        draft.options["retention"] = 0.5
        draft.needs(latency=0.03)
        for delay in (0.35, 0.4, 0.45, 0.5, 0.55):
            draft.ask("execute", input=1, cue="completed", delay=delay)
    else:
        draft.add(2.0, "fill_store", seconds=3.0)
        draft.ask("start", 2, 5, input=1)
    return [draft.step()]


# Limits


@idiom("limits", "time")
def wait_beside_a_full_pool(draft):
    draft.keep_calm()
    knobs = {"workflows.machine.commits.LINGER_STEPS": 1} | draft.maybe(
        0.5, **{"workflows.attempts.permits.UNLOAD_SECONDS": [0.05]}
    )
    draft.needs(pool={"concurrency": 1}, knobs=knobs)
    slow = draft.step(3, 5, limit=True)
    if draft.features.happens(0.5):
        draft.add(0.0, "pause_limit", limit="pool", seconds=8.0)
        return [draft.step(), draft.timeout([slow], 2)]
    for at in range(4, 10):
        draft.add(float(at), "look_at_limit", limit="pool")
    return [Node("gather", [slow], [Node("sleep", seconds=2), Node("bug")])]


@idiom("limits", "outputs")
def retries_under_a_rate(draft):
    draft.needs(pool={"rate": (1, 1.0)}, commit_latency=draft.one_of(0.05, 0.15))
    return [draft.step(limit=True, emits=1, plan=("fail",), is_selective=True), draft.step(limit=True)]


@idiom("limits")
def pause_that_meets_a_fault(draft):
    limit, at = draft.one_of("pool", "gate"), draft.between(0, 1)
    draft.needs(limit)
    draft.options["limit"], draft.starts = limit == "gate", (2.0, 6.0)
    draft.add(at, "pause_limit", limit=limit, seconds=8.0)
    draft.events.append(draft.plot.spoil(at, f"limit:{limit}/"))
    return [draft.step(0, 0.3, limit=limit == "pool")]


@idiom("limits", "deployments")
def limit_that_changes(draft):
    draft.options["limit"] = True
    draft.add(draft.between(1, 3), "deploy", **draft.maybe(0.3, is_canary=[True]))
    if draft.features.happens(0.5):
        draft.needs(gate={"concurrency": 1, "until": 2}, version=1)
        draft.add(draft.between(0, 0.5), "pause_limit", limit="gate", seconds=LONG_SECONDS)
        return [draft.any_step()]
    draft.needs(pool={"concurrency": 20, "rate": (1, 1.0), "rate_since": 2}, version=1, stop_seconds=300.0)
    draft.options["limit"], draft.starts = False, (0.0, 6.0)
    return [draft.step(0.3, limit=True, plan=("linger",), is_selective=True)]


@idiom("limits", "moves")
def limit_that_moves_twice(draft):
    draft.needs("gate", store="database", latency=0.01)
    draft.options["limit"] = True
    draft.add(2.0, draft.one_of("stop", "kill"))
    for action in ("lag", draft.one_of("stop", "end_session")):
        draft.add(2.0, action, cue="read", of="limit:gate/")
    return [draft.step(1, 2)]


@idiom("limits", "messages")
def operator_at_a_busy_gate(draft):
    draft.needs(gate={"concurrency": 1}, workers=2)
    draft.options["limit"] = True
    if draft.features.happens(0.5):
        draft.needs(store="cluster", stop_seconds=0.5)
        draft.add(draft.between(1, 2), "remove", component=draft.one_of("limit:gate", "A"))
        draft.ask("start", 5, 7, input=1)
    else:
        draft.add(1.0, draft.one_of("isolate", "pause"), worker=draft.one_of(0, 1), seconds=4.0)
        draft.events += [Event(float(at), "drop_for_limits") for at in range(2, 5)]
        draft.add(draft.between(1, 6), "erase", run="limit:gate/")
    return [draft.step(1, 2)]
