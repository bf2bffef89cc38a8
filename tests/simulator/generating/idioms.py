"""Idioms: common patterns of workflows, each with the requests and faults that test it.

Random statements rarely add up to a saga, or to a fallback after which an operator resumes the run. So most workflows
are built around an idiom. Its details, its timing and the statements around it are still random.
"""

import collections

from simulator.generating.features import LONG_SECONDS
from simulator.stories.program import SHARED_ID
from simulator.stories.story import Event, Node

IDIOMS = collections.defaultdict(list)
"""For each theme of ``features.THEMES``, the functions that generate its idioms."""


def idiom(*themes):
    """Return a decorator that registers a function in ``IDIOMS`` under each of ``themes``."""

    def add(function):
        for theme in themes:
            IDIOMS[theme].append(function)
        return function

    return add


class Draft:
    """A workflow that is being generated, and its runs.

    Each ``@idiom`` function receives a draft, adds events and settings to it, and returns the workflow's statements.
    """

    def __init__(self, features, statements, plot, settings, name, runs):
        self.features, self.statements, self.plot, self.settings = features, statements, plot, settings
        self.name, self.runs = name, runs
        self.child = chr(ord(name) + 1)
        """The name of the workflow that this one may start as a child: "B" for "A"."""
        self.one_of, self.maybe, self.between = features.one_of, features.maybe, features.between
        self.options, self.events = {}, []
        self.start_interval = 0.0, 1.0
        """The earliest and the latest time at which the runs start."""

    def require(self, *options, **settings):
        """Turn on the features named in ``options``, such as "accounts", and add ``settings`` to the story.

        Passing the setting ``pool`` (the limit for steps) or ``gate`` (the limit for runs) also turns on the feature
        with the same name.
        """
        self.features.options.update(options, settings.keys() & {"pool", "gate"})
        self.settings.update(settings | {"knobs": self.settings["knobs"] | settings.get("knobs", {})})

    def disable_faults(self):
        """Turn off the story's random faults. The checks in ``laws/`` excuse a delay if a fault may have caused it."""
        self.features.faults = {}

    def add(self, at, action, **options):
        """Add an event, that is, a request or a fault, at the time ``at``."""
        self.events.append(Event(at, action, **options))

    def request_for_runs(self, action, earliest=0.0, latest=0.0, **options):
        """Add the request ``action`` for about 80% of the runs, each at a random time from ``earliest`` to ``latest``.

        If the value of an option is a list, each request gets a random item of it.
        """
        for run in self.runs:
            if self.features.happens(0.8):
                chosen_options = {
                    name: self.one_of(*value) if isinstance(value, list) else value for name, value in options.items()
                }
                self.add(self.between(earliest, latest), action, run=run, **chosen_options)

    def resume_runs(self, *from_steps):
        """Have an operator resume each run when it fails or gets stuck, from a random step among ``from_steps``."""
        for run in self.runs:
            self.events += self.plot.resume_events(run, from_steps)

    def step(self, *seconds, **options):
        """Return a step statement whose duration is a random item of ``seconds``."""
        return Node("step", **{"seconds": self.one_of(*seconds)} if seconds else {}, **options)

    def failing_step(self, times=1, **options):
        return self.step(0, 0.3, attempts=1, plan=("fail",) * times, **options)

    def any_step(self):
        return self.statements.step() if self.features.happens(0.3) else self.step(0, 0.3)

    def timeout(self, block, seconds):
        return Node(self.one_of("wait_for", "timeout"), block, seconds=seconds)


# Cancels and clean-ups


@idiom("cancels", "time")
def map_that_cleans_up(draft):
    clean_up = [
        draft.one_of(draft.failing_step(is_selective=True), draft.failing_step(), draft.any_step()),
        draft.any_step(),
    ]
    item = Node("finally", [draft.one_of(draft.step(3), Node("sleep", seconds=4))], clean_up)
    options = {"count": 3, "window": draft.one_of(1, 1, 2, 3)} | draft.maybe(0.8, return_exceptions=[True])
    draft.request_for_runs("cancel", 1, 4)
    map_statement = Node("map", [item], **options)
    return [draft.one_of(map_statement, draft.timeout([map_statement], 2))]


@idiom("cancels", "deployments")
def bug_beside_other_work(draft):
    draft.require("accounts", commit_latency=draft.one_of(0.01, 0.05))
    other_work = draft.one_of(draft.step(1), Node("call", seconds=2.0, account=draft.one_of("a", "b")))
    bug = Node("bug", **draft.maybe(0.4 * draft.features.has("deployments"), until=[2]))
    if other_work.kind == "step":
        draft.request_for_runs("cancel", cue="attempt ends")
    else:
        draft.request_for_runs("cancel", cue="stuck", delay=[0.1, 2.0])
    draft.request_for_runs("resume", cue="stuck", delay=4.0)
    return [Node("undo"), Node("gather", [draft.step(1), bug], [other_work, *draft.statements.clean_up()])]


@idiom("cancels", "repairs")
def last_attempt_that_is_slow_to_stop(draft):
    draft.disable_faults()
    draft.request_for_runs(draft.one_of("cancel", "cancel", "end"), cue="attempt", delay=[0.3, 1.0])
    draft.resume_runs(None, 1)
    return [draft.step(2, attempts=1, plan=("fail",), on_exhausted="stuck", is_stubborn=True)]


@idiom("cancels")
def restart_that_cleans_up(draft):
    draft.request_for_runs("cancel", 0.5, 3)
    return [Node("finally", [draft.any_step(), Node("restart")], [draft.step(1, 2)])]


# Runs that an operator resumes


@idiom("repairs", "cancels")
def saga(draft):
    plan = draft.one_of((), ("give up",), ("give up",), ("fail",), ("decline",))
    draft.options |= draft.maybe(0.5, cancels_itself=[True])
    draft.resume_runs(None, 1, 2, 2)
    return [draft.any_step(), Node("undo", plan=plan), draft.one_of(draft.failing_step(), Node("decline"))]


@idiom("repairs")
def fallback_beside_a_failure(draft):
    fallback = Node("try", [draft.failing_step(9)], [draft.any_step()])
    draft.resume_runs(None, None, None, 2)
    branches = [draft.failing_step()], [draft.step(0, 1, 1), fallback]
    return [Node("finally", [Node("gather", *branches, return_exceptions=True, reraises=True)], [Node("log")])]


@idiom("repairs", "deployments")
def patch_in_an_error_handler(draft):
    draft.require(**draft.maybe(0.8, version=[2]))
    draft.resume_runs(None, None, 2)
    handler = [Node("patch", [draft.any_step()], [])]
    return [draft.any_step(), Node("try", [draft.failing_step()], handler, raises=True)]


@idiom("repairs", "moves")
def stuck_runs_that_move(draft):
    draft.require(store="database", latency=draft.one_of(0.01, 0.03))
    draft.add(3.0, draft.one_of("stop", "kill"))
    draft.request_for_runs("resume", 3, 3, cue="read", from_step=1)
    return [draft.step(), Node("bug")]


@idiom("repairs", "time")
def approval_that_times_out(draft):
    draft.resume_runs(1, 2, 2)
    draft.request_for_runs("signal", 2, 7)
    return [draft.any_step(), Node("signal", timeout=draft.one_of(1, 2))]


# Parents and children


@idiom("families", "repairs")
def child_beside_a_failure(draft):
    draft.resume_runs(None, None, 2)
    for run in () if draft.statements.is_last else draft.runs:
        child = f"{draft.child}{run[1:]}.1"
        draft.add(0.0, draft.one_of("end", "cancel", "signal"), run=child, cue="failed", of=run)
    return [Node("child", how="start"), draft.failing_step(), Node("log"), Node("child", how="result")]


@idiom("families", "requests")
def child_that_callers_share(draft):
    draft.require(store="database", commit_latency=draft.one_of(0.01, 0.05))
    child, draft.start_interval = f"{draft.child}/{SHARED_ID}", (0.0, 0.3)
    if not draft.statements.is_last:
        draft.add(0.0, "execute", run=child)
        draft.add(draft.between(0.3, 0.9), draft.one_of("end", "end", "cancel"), run=child)
    return [Node("child", is_shared=True)]


@idiom("families")
def child_in_each_round(draft):
    draft.require("short retention", seconds=20.0)
    draft.resume_runs(None, 1, 1)
    child, pause = Node("child", **draft.maybe(0.3, is_shared=[True])), Node("sleep", seconds=4)
    restart_after_first_round = Node("rounds", [draft.failing_step(), pause, Node("restart")], [])
    return [child, draft.one_of(restart_after_first_round, restart_after_first_round, Node("repeat", [pause, child]))]


# Time


@idiom("time", "deployments")
def signal_for_a_stuck_run(draft):
    draft.require(version=1)
    draft.request_for_runs("signal", 1, 3)
    draft.add(draft.between(3, 4), "deploy")
    return [draft.any_step(), Node("bug", until=2), Node("signal", timeout=draft.one_of(0.3, 1))]


@idiom("time")
def timeout_in_an_outage(draft):
    draft.start_interval = 0.0, 0.5
    draft.request_for_runs("signal", 0.5, 1.4)
    draft.add(1.4, draft.one_of("take_store_down", "take_store_down", "pause"), seconds=draft.one_of(3.0, 7.0))
    return [draft.timeout([Node("sleep", seconds=2), Node("signal"), draft.any_step()], 3)]


# Deployments


@idiom("deployments", "moves")
def patch_before_a_running_step(draft):
    """Deploy a version that adds a patch, while runs are in the step that follows the patch.

    Only faults that move slots in a planned way stay enabled. With any other fault, ``generator.py`` would remove the
    patch's option ``is_behind_flag``.
    """
    draft.features.faults = {kind: 1 for kind in draft.features.faults if kind in ("join", "stop", "drain")}
    draft.add(draft.between(1, 2), "deploy")
    return [draft.step(0, 1), Node("patch", [draft.step()], [], is_behind_flag=True), draft.step(3, 5)]


@idiom("deployments")
def rollback_and_second_try(draft):
    draft.require(version=2, seconds=20.0)
    draft.add(draft.between(0.5, 2), "deploy", version=1)
    draft.add(draft.between(5, 7), "deploy")
    patch = Node("patch", [draft.step(0, 3)], draft.one_of([], [draft.step(5)]))
    return [draft.one_of(Node("sleep", seconds=4), draft.step(0, 1)), patch, draft.step(5)]


@idiom("deployments")
def call_whose_type_changes(draft):
    draft.require("accounts", "typed arguments")
    draft.add(draft.between(0.5, 2), "deploy", version=draft.one_of(2, 3))
    draft.add(1.0, "kill", cue="call", of="Account/", delay=0.01, skip=draft.one_of(0, 1, 2))
    return [Node("repeat", [Node("call", takes_order=True, seconds=draft.one_of(0, 0.3))], count=3)]


# Runs that move to another worker, and workers that die


@idiom("moves", "outputs")
def busy_runs_that_move(draft):
    draft.require(commit_latency=draft.one_of(0.01, 0.05, 0.15), **draft.maybe(0.7, pass_seconds=[0.003]))
    for _ in range(draft.one_of(2, 3, 4)):
        action = draft.one_of("stop", "stop", "drain", "join")
        draft.add(draft.between(1, 4), action, **{} if action == "join" else {"worker": draft.one_of(0, 1)})
    for _ in range(3):
        draft.request_for_runs("signal", 1, 5)
    map_body = [draft.step(0.05, 0.3), Node("log"), draft.step(0.3, 1, plan=draft.one_of((), ("fail",))), Node("log")]
    return [Node("repeat", [Node("map", map_body, count=4)])]


@idiom("moves")
def long_step_in_many_outages(draft):
    draft.require(workers=1)
    for number in range(4):
        draft.add(1.5 + 1.5 * number, "end_session")
    return [draft.step(attempts=1, plan=("linger",) * 4)]


@idiom("moves")
def step_that_kills_its_workers(draft):
    draft.require(seconds=20.0, workers=1)
    del draft.runs[1:]
    harmless_branch = [draft.step(attempts=1, plan=("linger",) * 3)]
    branches = [harmless_branch, [draft.step(0.3, attempts=1, plan=("crash",) * 9)], harmless_branch]
    return [Node("gather", *branches[draft.one_of(0, 1) :], return_exceptions=True)]


@idiom("moves", "requests")
def fault_during_a_stop(draft):
    draft.require(workers=2)
    draft.request_for_runs("result", 1, 2)
    fault = draft.one_of("end_session", "end_session", "pause", "cut_off", "kill", "reset")
    draft.add(1.8, "stop")
    draft.add(2.0, fault, worker="stopping", **{"seconds": 6.0} if fault in ("pause", "cut_off") else {})
    return [draft.step(5, 12)]


# Outputs


@idiom("outputs", "deployments")
def items_around_a_bug(draft):
    draft.require(version=1)
    draft.add(draft.between(1, 4), "deploy")
    draft.request_for_runs("read", 1, 3)
    return [draft.any_step(), Node("finally", [Node("bug", until=2), Node("emit")], [Node("emit")])]


@idiom("outputs", "repairs")
def items_that_are_repaired(draft):
    draft.resume_runs(None, None, 2, 3)
    draft.request_for_runs("read", 1, 5)
    branches = [draft.failing_step(2), Node("emit")], [draft.step(0.3, 1), Node("emit")]
    return [Node("gather", *branches, return_exceptions=True, reraises=True)]


@idiom("outputs")
def many_items(draft):
    draft.require(knobs={"workflows.journal.output_log.ITEMS_MAX": 40})
    draft.resume_runs(1, 1, 2)
    return [draft.step(0, emits=draft.one_of(15, 30)), Node("emit"), draft.failing_step(2)]


# Requests


@idiom("requests", "messages")
def signals_with_idempotency_keys(draft):
    draft.require("accounts")
    for name in ("go", "stop", "go"):
        draft.request_for_runs("signal", 1, 3, name=name, key=[1, 1, 2])
    draft.request_for_runs("send", 2, 6, how="signal")
    return [Node("signal"), Node("signal", name="stop", timeout=2)]


@idiom("requests")
def callers_that_wait(draft):
    draft.require(commit_latency=draft.one_of(0.01, 0.05))
    for run in draft.runs:
        draft.add(at := draft.between(0, 2), "execute", run=run, input=1)
        draft.add(at + 0.5, draft.one_of("end", "end", "cancel"), run=run)
    draft.start_interval = 4.0, 5.0
    return [draft.step(1, 3)]


@idiom("requests")
def large_result_that_is_read_again(draft):
    draft.require(store="database", knobs={"workflows.definition.IDLE_SECONDS": 0.2})
    draft.add(3.0, "fail_reads", seconds=4.0)
    for _ in range(3):
        draft.request_for_runs("result", 3, 6)
    return [draft.step(padding=1500)]


@idiom("requests")
def starts_that_are_repeated(draft):
    draft.require(knobs={"workflows.definition.IDLE_SECONDS": 0.2})
    draft.request_for_runs(draft.one_of("start", "execute"), input=1)
    if draft.features.happens(0.5):
        draft.options["retention"] = 0.5
        draft.require(latency=0.03)
        for delay in (0.35, 0.4, 0.45, 0.5, 0.55):
            draft.request_for_runs("execute", input=1, cue="completed", delay=delay)
    else:
        draft.add(2.0, "fill_store", seconds=3.0)
        draft.request_for_runs("start", 2, 5, input=1)
    return [draft.step()]


# Limits: "pool" is the limit for steps, and "gate" is the limit for runs


@idiom("limits", "time")
def wait_beside_a_full_pool(draft):
    draft.disable_faults()
    knobs = {"workflows.machine.commits.LINGER_STEPS": 1} | draft.maybe(
        0.5, **{"workflows.attempts.permits.UNLOAD_SECONDS": [0.05]}
    )
    draft.require(pool={"concurrency": 1}, knobs=knobs)
    slow_step = draft.step(3, 5, limit=True)
    if draft.features.happens(0.5):
        draft.add(0.0, "pause_limit", limit="pool", seconds=8.0)
        return [draft.step(), draft.timeout([slow_step], 2)]
    for at in range(4, 10):
        draft.add(float(at), "look_at_limit", limit="pool")
    return [Node("gather", [slow_step], [Node("sleep", seconds=2), Node("bug")])]


@idiom("limits", "outputs")
def retries_under_a_rate(draft):
    draft.require(pool={"rate": (1, 1.0)}, commit_latency=draft.one_of(0.05, 0.15))
    return [draft.step(limit=True, emits=1, plan=("fail",), is_selective=True), draft.step(limit=True)]


@idiom("limits")
def commit_fault_during_a_pause(draft):
    limit, at = draft.one_of("pool", "gate"), draft.between(0, 1)
    draft.require(limit)
    draft.options["limit"], draft.start_interval = limit == "gate", (2.0, 6.0)
    draft.add(at, "pause_limit", limit=limit, seconds=8.0)
    draft.events.append(draft.plot.commit_fault(at, f"limit:{limit}/"))
    return [draft.step(0, 0.3, limit=limit == "pool")]


@idiom("limits", "deployments")
def limit_that_changes(draft):
    draft.options["limit"] = True
    draft.add(draft.between(1, 3), "deploy", **draft.maybe(0.3, is_canary=[True]))
    if draft.features.happens(0.5):
        draft.require(gate={"concurrency": 1, "until": 2}, version=1)
        draft.add(draft.between(0, 0.5), "pause_limit", limit="gate", seconds=LONG_SECONDS)
        return [draft.any_step()]
    draft.require(pool={"concurrency": 20, "rate": (1, 1.0), "rate_since": 2}, version=1, stop_seconds=300.0)
    draft.options["limit"], draft.start_interval = False, (0.0, 6.0)
    return [draft.step(0.3, limit=True, plan=("linger",), is_selective=True)]


@idiom("limits", "moves")
def limit_that_moves_twice(draft):
    draft.require("gate", store="database", latency=0.01)
    draft.options["limit"] = True
    draft.add(2.0, draft.one_of("stop", "kill"))
    for action in ("lag", draft.one_of("stop", "end_session")):
        draft.add(2.0, action, cue="read", of="limit:gate/")
    return [draft.step(1, 2)]


@idiom("limits", "messages")
def operator_changes_a_busy_limit(draft):
    draft.require(gate={"concurrency": 1}, workers=2)
    draft.options["limit"] = True
    if draft.features.happens(0.5):
        draft.require(store="cluster", stop_seconds=0.5)
        draft.add(draft.between(1, 2), "remove", component=draft.one_of("limit:gate", "A"))
        draft.request_for_runs("start", 5, 7, input=1)
    else:
        draft.add(1.0, draft.one_of("isolate", "pause"), worker=draft.one_of(0, 1), seconds=4.0)
        draft.events += [Event(float(at), "drop_for_limits") for at in range(2, 5)]
        draft.add(draft.between(1, 6), "erase", run="limit:gate/")
    return [draft.step(1, 2)]
