"""Regression tests: a minimal test case for each bug that the simulator has found, named after the wrong behavior."""

import shlex

import pytest

from simulator.playing.play import judge
from simulator.searching import search
from simulator.stories.story import Event, Node, Story

FAILS = Node("step", plan=("fail",), attempts=1)
CLEAN_UP = [Node("step", seconds=0.3)]
START = Event(0, "start", run="A/r1")
SLOW_CLEAN_UP = Node("finally", [Node("step", seconds=100)], [Node("step", seconds=4)])


def workflow(*statements, **options):
    return {"A": Node("workflow", list(statements), **options)}


STORIES = {
    "a late commit keeps the place of a run that has ended": Story(
        workflow(Node("step", seconds=1), limit=True),
        [START, Event(0.1, "start", run="A/r2"), Event(0.5, "spoil", cue="commit", of="A/r1")],
        gate={"concurrency": 1}, store="database",
    ),
    "a patch before a step that is handed over makes the run stuck": Story(
        workflow(Node("patch", [Node("step")], [], is_behind_flag=True), Node("step", seconds=3)),
        [START, Event(0.1, "deploy")],
    ),
    "workers that stop together interrupt an attempt that is handed over": Story(
        workflow(Node("step"), Node("step", seconds=3)),
        [Event(0, "stop", cue="commit", skip=3), Event(1, "deploy"), Event(1, "execute", run="A/r4")],
        seed=280,
    ),
    "an attempt that ends while its new owner loads the run is repeated": Story(
        workflow(Node("map", [Node("step", seconds=1)]), slots=4),
        [Event(1.21, "execute", run="A/r10"), Event(1.91, "deploy")],
        seed=913, workers=3, store="database", commit_latency=0.15, value_max=2048,
    ),
    "nobody hosts a limit that is rolled back": Story(
        {"A": Node("workflow", [Node("sleep", seconds=4)], limit=True, slots=4)},
        [
            Event(0, "deploy", is_canary=True),
            *(Event(1, "start", run=f"A/r{number}") for number in range(6)),
            Event(2, "deploy", version=1),
        ],
        gate={"concurrency": 1, "since": 2},
    ),
    "a step holds one permit while it waits for the other": Story(
        {"A": Node("workflow", [Node("map", [Node("step", plan=("linger",), concurrency=2, limit=True)], count=3)])},
        [Event(0, "start", run="A/r1", group="x"), Event(1, "start", run="A/r2", group="y")],
        pool={"per_group": 1},
    ),
    "an erasure that is refused interrupts a step": Story(
        workflow(Node("step", plan=("linger",))), [START, Event(1, "erase", run="A/r1")]
    ),
    "a stuck run completes in spite of its cancel": Story(
        workflow(Node("bug", until=2)), [START, Event(1, "cancel", run="A/r1"), Event(2, "deploy")]
    ),
    "a stuck run completes in spite of its deadline": Story(
        workflow(Node("bug", until=2)), [Event(0, "start", run="A/r1", deadline=1), Event(2, "deploy")]
    ),
    "a move cancels a run that has returned before its deadline": Story(
        workflow(Node("undo"), Node("background", [SLOW_CLEAN_UP]), Node("step", seconds=0.5)),
        [Event(0, "start", run="A/r1", deadline=1.5), Event(2, "stop")],
    ),
    "a move cancels a run that has returned before its cancel": Story(
        workflow(Node("undo"), Node("background", [SLOW_CLEAN_UP]), Node("step", seconds=0.5)),
        [START, Event(1.5, "cancel", run="A/r1"), Event(2, "stop")],
    ),
    "a run completes after its deadline, because the reminder is late": Story(
        workflow(), [Event(0, "start", run="A/r1", after=0.05, deadline=1), Event(0.01, "lag")], seed=145, workers=2
    ),
    "a wait of a repaired run counts the time in the queue": Story(
        workflow(Node("signal", timeout=2), limit=True),
        [START, Event(0.5, "start", run="A/r2"), Event(2.2, "resume", run="A/r1", from_step=1)],
        gate={"concurrency": 1},
    ),
    "a repaired step stays in the list of what fails": Story(
        workflow(Node("step", attempts=2, on_exhausted="stuck", plan=("fail", "fail"))),
        [START, Event(0, "resume", run="A/r1", from_step=1, cue="stuck")],
    ),
    "a step that fails after the end of its run stays in the list of what fails": Story(
        workflow(Node("step", seconds=2, plan=("fail",), is_stubborn=True)),
        [START, Event(1, "cancel", run="A/r1"), Event(1, "end", run="A/r1")],
    ),
    "a repair overtakes the entry of a compensation that has given up": Story(
        workflow(Node("step"), Node("undo", plan=("give up",)), Node("decline")),
        [START, Event(0, "resume", run="A/r1", cue="attempt ends", skip=1, from_step=2)],
        commit_latency=0.05,
    ),
    "a limit admits all runs when the session of its only worker is ended": Story(
        workflow(Node("sleep", seconds=5), limit=True),
        [START, Event(0.5, "start", run="A/r2"), Event(2, "end_session")],
        gate={"concurrency": 1}, store="database",
    ),
    "a failure whose commit is lost stays in the list of what fails": Story(
        workflow(Node("child")) | {"B": Node("workflow", [])},
        [Event(0, "start", run="A/r7"), Event(0.07, "fill_store")],
        seed=680, latency=0.01,
    ),
    "a map of no items needs a window": Story(workflow(Node("map", [Node("step")], count=0)), [START]),
    "a decorator hides the patches of run()": Story(
        workflow(Node("patch", [Node("step")], []), is_decorated=True),
        [Event(0, "deploy"), Event(4, "start", run="A/r1", after=0.5)],
    ),
    "a clean-up is cut short: q.map": Story(
        {
            "A": Node(
                "workflow",
                [Node("wait_for", [Node("map", [Node("finally", [Node("step", seconds=3)], CLEAN_UP)], count=4)])],
            )
        },
        [START],
    ),
    "a clean-up is cut short: gather": Story(
        {
            "A": Node(
                "workflow",
                [Node("gather", [Node("finally", [Node("signal")], [Node("sleep"), *CLEAN_UP])], [Node("signal")])],
            )
        },
        [START, Event(1, "cancel", run="A/r1")],
    ),
    "a wait in a clean-up makes the run stuck": Story(
        {
            "A": Node(
                "workflow", [Node("background", [Node("finally", [Node("signal")], [Node("sleep")])]), Node("step")]
            )
        },
        [START],
    ),
    "a stuck run loses its cancel in a move": Story(
        {"A": Node("workflow", [Node("background", [SLOW_CLEAN_UP]), Node("step", seconds=0.5), Node("bug", until=2)])},
        [START, Event(1, "cancel", run="A/r1"), Event(1.5, "deploy"), Event(4, "stop")],
    ),
    "an older worker refuses a new signal": Story(
        {
            "A": Node(
                "workflow",
                [Node("patch", [Node("child", how="start"), Node("child", how="signal", name="extra")], [])],
                slots=4,
            ),
            "B": Node("workflow", [Node("sleep", seconds=3)], slots=4),
        },
        [Event(0, "deploy", is_canary=True), *(Event(1, "start", run=f"A/r{number}") for number in range(8))],
    ),
    "a parent gets the outcome of another child: a shared id": Story(
        {
            "A": Node("workflow", [Node("repeat", [Node("child", is_shared=True), Node("sleep", seconds=4)])]),
            "B": Node("workflow", [Node("step", seconds=1)], retention=0.5),
        },
        [START, Event(0, "start", run="B/daily", cue="erased", delay=2.7)],
    ),
    "a parent gets the outcome of another child: a repair": Story(
        {
            "A": Node("workflow", [Node("step"), Node("child"), Node("decline")]),
            "B": Node("workflow", [Node("step", seconds=1)], retention=0.5),
        },
        [START, Event(4, "resume", run="A/r1", from_step=1)],
    ),
    "the key of a signal outlives its run": Story(
        {"A": Node("workflow", [Node("signal")], retention=0.5)},
        [
            START,
            Event(1, "signal", run="A/r1", key=1),
            Event(4, "start", run="A/r1"),
            Event(5, "signal", run="A/r1", key=1),
        ],
    ),
    "a resumed run fails again with an old failure: its handler has failed too": Story(
        {"A": Node("workflow", [Node("try", [FAILS], [FAILS], raises=True)])}, [START, Event(1, "resume", run="A/r1")]
    ),
    "a resumed run fails again with an old failure: q.map": Story(
        {
            "A": Node(
                "workflow",
                [Node("map", [Node("finally", [FAILS], CLEAN_UP)], count=5)],
            )
        },
        [START, Event(3, "resume", run="A/r1")],
    ),
    "unloading runs a finally block under an attempt": Story(
        workflow(Node("step", seconds=3), sets_tenant=True), [START, Event(1, "deploy")]
    ),
    "a declared error that cannot be stored is retried": Story(
        workflow(Node("step", plan=("decline with a huge error",))), [START]
    ),
    "a declared error with half an emoji is retried": Story(
        workflow(Node("step", plan=("decline with half an emoji",))), [START]
    ),
    "a failed run drops a signal": Story(
        workflow(FAILS, Node("signal")), [START, Event(1, "send", run="A/r1", how="signal")], accounts={}
    ),
    "a failure overtakes a cancel in a move": Story(
        workflow(Node("gather", [FAILS], CLEAN_UP, return_exceptions=True, reraises=True)),
        [START, Event(0, "cancel", run="A/r1", cue="attempt"), Event(0, "stop", cue="attempt", delay=0.2)],
        store="database", commit_latency=0.15,
    ),
    "a resumed run logs its first lines again": Story(
        workflow(
            Node("log"),
            Node("gather", [Node("step", seconds=0.3, attempts=1, plan=("fail", "fail"))], [Node("step", seconds=0.3)]),
        ),
        [START, Event(2, "resume", run="A/r1")], seed=581,
    ),
    "a suspect is blamed although its worker had survived it": Story(
        {
            "A": Node("workflow", [Node("step", seconds=0.3, plan=("crash",) * 9)]),
            "C": Node("workflow", [Node("step", seconds=3, attempts=1)]),
        },
        [START, Event(0, "start", run="C/r5"), Event(6, "end_session")], seed=1184, commit_latency=0.05,
    ),
    "a parent gets the outcome of a child that was erased before its restart": Story(
        {
            "A": Node("workflow", [
                Node(
                    "rounds",
                    [Node("child", how="start", child="c"), Node("step", seconds=3), Node("restart")],
                    [Node("child", how="result", child="c")],
                ),
            ]),
            "B": Node("workflow", [], retention=0),
        },
        [START],
    ),
    "the judge expects the cancel of a deadline that a resume has replaced": Story(
        workflow(Node("undo", plan=("decline",)), FAILS),
        [
            Event(0, "resume", run="A/r1", cue="failed", from_step=1, deadline=0.05),
            Event(1, "execute", run="A/r1", deadline=0.3), Event(2, "deploy"),
        ],
        seed=952,
    ),
    "the judge expects a worker without a session to store the result of one that stops": Story(
        workflow(Node("step", seconds=1, plan=("fail",))),
        [Event(0, "send", run="A/r1"), Event(0.73, "deploy"), Event(2, "end_session")],
        seed=909, commit_latency=0.05, latency=0.01, accounts={},
    ),
    "the judge takes a request's own erased run for an earlier one": Story(
        workflow(Node("step", seconds=0.5), retention=0.5),
        [Event(0, "execute", run="A/r1"), Event(0.3, "isolate", seconds=7.0), Event(2, "kill")],
        seed=2050, workers=1,
    ),
    "a removal that another one has overtaken deletes the component of new workers": Story(
        workflow(Node("signal"), limit=True),
        [START, Event(1, "remove", component="A"), Event(2, "remove", component="A"), Event(5, "start", run="A/r2")],
        gate={"concurrency": 1}, commit_latency=0.15,
    ),
    "a resumed run logs the lines of its last commit again": Story(
        workflow(Node("gather", *[[Node("step", seconds=1), Node("log")]] * 4), FAILS),
        [START, Event(3, "resume", run="A/r1")],
    ),
    "a row that a failed commit has announced is reported as gone, and then written": Story(
        {name: Node("workflow", []) for name in "ABC"}
        | {"T": Node("task", []), "U": Node("task", [Node("step", plan=("retry later",))])},
        [
            Event(0.47, "execute", run="U/q4"), Event(1, "pause_queue"), Event(1, "start", run="B/r8"),
            Event(1, "take_store_down", seconds=7.0),
        ],
        seed=4429, workers=3, store="database", queues={"concurrency": 2},
    ),
    "a worker whose session has passed its deadline is judged as if it had one": Story(
        workflow(Node("sleep"), Node("step", seconds=0.3), slots=2),
        [
            Event(0, "block", seconds=4.7, cue="attempt ends"), Event(0.08, "start", run="A/r1"), Event(0.88, "deploy"),
            Event(4, "stop"),
        ],
        seed=2529,
    ),
    "a stopping worker drops a result while its only peer rejoins": Story(
        workflow(Node("step", seconds=2.94)), [START, Event(0.5, "stop"), Event(3, "end_session")], commit_latency=0.15
    ),
    "the judge expects a rate that is rolled back and deployed again": Story(
        workflow(Node("step"), Node("step", limit=True), Node("step", limit=True)),
        [Event(0, "deploy"), Event(2, "deploy", version=1), Event(6, "start", run="A/r1"), Event(8, "deploy")],
        pool={"concurrency": 20, "rate": (1, 1.0), "rate_since": 2},
    ),
    "the judge expects an owner while no worker runs": Story(
        workflow(Node("signal"), limit=True), [START, Event(1, "remove", component="limit:gate")],
        seed=7, gate={"concurrency": 1}, pool={"concurrency": 1}, stop_seconds=0.5, seconds=20.0,
    ),
    "the judge expects due times to start while no worker runs": Story(
        workflow(Node("signal"), limit=True),
        [START, Event(0, "schedule", how="set", every=1, missed="once"), Event(1, "remove", component="limit:gate")],
        gate={"concurrency": 1}, schedules={}, stop_seconds=0.5, seconds=25.0,
    ),
    "the judge expects a permit while others use up the rate": Story(
        workflow(Node("step", limit=True))
        | {"B": Node("workflow", [Node("map", [Node("step", limit=True)], count=12, window=12)])},
        [Event(0, "start", run="B/r2", priority=1), Event(1, "start", run="A/r1")],
        pool={"rate": (1, 10.0)},
    ),
    "a limit admits all runs while its worker's table is older than its claim": Story(
        workflow(Node("step", plan=("crash",), transaction=True), limit=True)
        | {"B": Node("workflow", []), "C": Node("task", [Node("step", transaction=True)])},
        [
            Event(0, "cut_off", cue="sql begin", skip=2), START, Event(0.38, "start", run="A/r2"),
            Event(0.43, "start", run="C/r8"), Event(1, "execute", run="C/r7"), Event(1, "start", run="B/r3"),
            Event(2, "end_session"),
        ],
        seed=2816, gate={"per_group": 1}, outbox={"dialect": "postgresql"},
    ),
    "a hand-over forgets that a step is watched, so its neighbor is blamed for its third crash": Story(
        workflow(
            Node(
                "gather", [Node("step", seconds=0.3, plan=("crash",) * 9)],
                [Node("step", attempts=1, plan=("linger",) * 3)],
            ),
            limit=True,
        )
        | {"B": Node("workflow", [], slots=2), "T": Node("task", []), "U": Node("task", [])}
        | {"C": Node("workflow", [Node("step", seconds=3, plan=("pause the pool", "crash"))], slots=4)},
        [
            Event(0, "result", run="A/r1"), Event(0, "fail_reads", cue="commit"), Event(0, "result", run="U/q4", via=0),
            Event(0.1, "start", run="A/r1"), Event(0.14, "start", run="U/q3"), Event(0.19, "send", run="C/r8"),
            Event(0, "start", run="B/r2", after=1), Event(2.77, "stop"), Event(3, "cut_off", seconds=7.0),
        ],
        seed=4939, store="database", pass_seconds=0.003, commit_latency=0.01, gate={"per_group": 1},
        accounts={"slots": 4},
    ),
    "the judge explains a failure by an attempt after the resume": Story(
        workflow(Node("step", attempts=1, plan=("linger",) * 4))
        | {"B": Node("workflow", []), "C": Node("workflow", []), "T": Node("task", [])},
        [
            Event(0, "resume", run="B/r6"), Event(0, "resume", run="A/r1", cue="failed"),
            Event(0, "result", run="A/r2"), Event(0, "drain", cue="commit", of="A/"), Event(0, "execute", run="T/q1"),
            Event(0.47, "deploy"), Event(0.92, "start", run="A/r1"), Event(3, "kill"),
            Event(5, "stop", cue="attempt ends"), Event(6, "end_session"),
        ],
        seed=1309, seconds=15.0,
    ),
    "an attempt that is not kept goes on while a commit hangs": Story(
        workflow(Node("gather", [Node("step", seconds=30)], [Node("sleep", seconds=6), Node("step")])),
        [START, Event(2.0, "outage", seconds=15.0)],
        workers=1, frozen_seconds=(0,),
    ),
    "a step of a frozen worker waits for the longer time limit of its neighbor": Story(
        workflow(Node("gather", [Node("step", seconds=2)], [Node("step", seconds=2, timeout=3)])),
        [START, Event(0, "pause", cue="attempt", delay=0.5, seconds=30.0)],
        workers=2,
    ),
    "the law on stuck runs does not know a compensation that is a call and declines": Story(
        workflow(Node("undo", how="call", plan=("decline",)), FAILS), [START], accounts={},
    ),
    "a task that is relayed late stays in the store while a younger one gets the permit": Story(
        workflow()
        | {"B": Node("workflow", []), "T": Node("task", [Node("step", limit=True)])}
        | {"C": Node("workflow", [Node("gather", [Node("step", limit=True)] * 2, [Node("step", limit=True)])])},
        [
            Event(0, "execute", run="B/r6"), Event(0, "start", run="A/r2"), Event(0, "execute", run="C/r10"),
            Event(0, "start", run="C/r8"), Event(1, "spoil", cue="commit"), Event(1, "enqueue", run="T/q2"),
            Event(2, "enqueue", run="T/q1"), Event(3, "pause_limit", limit="pool", seconds=3000),
        ],
        seed=1303, pool={"rate": (2, 2.0)},
    ),
    "the judge does not know that a repeated end() may find its run erased": Story(
        workflow(Node("sleep", seconds=30), retention=0),
        [
            START, Event(1, "end", run="A/r1"), Event(0.9, "pause", cue="canceled", seconds=20.0),
            Event(1.5, "end_session"), Event(3, "kill"),
        ],
        workers=2,
    ),
    "the judge misses an erased reminder whose row is deleted after a crash": Story(
        workflow(),
        [
            Event(0, "call", account="a", method="set_reminder", arguments=(3000.0, False)),
            Event(1, "call", account="a", method="close", arguments=(True,)),
            Event(1.2, "kill"), Event(1.2, "kill"), Event(5, "deploy"),
        ],
        workers=2, latency=0.03, accounts={},
    ),
    "the judge forgets that the first ping to a worker waits for its stamp": Story(
        workflow()
        | {"B": Node("workflow", []), "C": Node("workflow", []), "T": Node("task", []), "U": Node("task", [])},
        [], seed=1891, workers=2, commit_latency=0.15, latency=0.03, gate={"rate": (2, 2.0)},
    ),
    "the wait for a direct permit extends the deadline of a start from an outbox": Story(
        workflow(limit=True),
        [Event(0, "transact", starts="A/o2", deadline=4)],
        seed=1149, pass_seconds=0.003, gate={"concurrency": 1}, outbox={"reuses_numbers": True},
    ),
    "a held start loses its place if the sender's clock is ahead": Story(
        workflow(Node("step", plan=("crash",)))
        | {"B": Node("workflow", []), "C": Node("workflow", [])}
        | {"T": Node("task", [Node("step", seconds=1)]), "U": Node("task", [])},
        [Event(0.19, "execute", run="A/r1"), Event(3, "enqueue", run="T/q4"), Event(3.14, "enqueue", run="U/q3")],
        seed=1155, skew=0.05, queues={"concurrency": 1},
    ),
    "the judge does not know that a run may move before it is stored as stuck": Story(
        workflow(Node("step", attempts=1, on_exhausted="stuck", plan=("fail",), seconds=1)),
        [START, Event(1, "take_store_down", seconds=2.0), Event(2, "stop", down=1.5)],
        store="database", commit_latency=0.15,
    ),
    "a limit is lifted before a worker that has just joined has reported its bounds": Story(
        workflow()
        | {"B": Node("workflow", [Node("step", seconds=2)], limit=True), "C": Node("workflow", [])}
        | {"T": Node("task", []), "U": Node("task", [Node("step", seconds=1)], queue="other")},
        [
            Event(0, "start", run="T/q3"), Event(0, "start", run="U/q0"),
            Event(0, "spoil", cue="commit", fate="failed"), Event(0.15, "start", run="B/r6"),
            Event(0.21, "start", run="U/q2", via=1), Event(0.22, "execute", run="U/q4"), Event(0, "start", run="B/r4"),
            Event(0.26, "execute", run="B/r3"), Event(0, "deploy", gap=2.0), Event(1, "execute", run="C/r7"),
            Event(1.23, "start", run="C/r8"), Event(1.4, "execute", run="C/r9"), Event(2.0, "stop"),
            Event(2.0, "lag", cue="read"), Event(2.0, "end_session", cue="read"),
        ],
        seed=1315, workers=3, store="database", latency=0.01, gate={"concurrency": 1, "until": 2},
        queues={"concurrency": 1},
    ),
    "the judge forgets that a slow network can make a ping to an owner overdue": Story(
        {"T": Node("task", [Node("step", seconds=1)])},
        [Event(0, "start", run=f"T/r{number}") for number in range(12)],
        seed=13, workers=2, latency=0.03, seconds=2, queues={"concurrency": 1},
    ),
    "the judge forgets that an overdue ping also lets a task with a limit be overtaken": Story(
        {"T": Node("task", [Node("step", seconds=1, limit=True)])},
        [Event(0, "start", run=f"T/r{number}") for number in range(9)],
        seed=241, workers=3, latency=0.03, seconds=2, queues={"concurrency": 2}, pool={"concurrency": 1},
    ),
    "the judge forgets that the first ping of a worker may wait for the write of its token": Story(
        {"T": Node("task", []), "U": Node("task", [])},
        [], seed=534, workers=2, commit_latency=0.25, latency=0.01, seconds=1,
    ),
    "a second row with the same id wins while the relay skips the first": Story(
        {"T": Node("task", []), "U": Node("task", [])},
        [
            Event(0, "spoil", cue="commit", of="T/r0"), Event(0, "spoil", cue="commit", of="T/r1", fate="refused"),
            Event(0, "enqueue", run="T/r0"), Event(2, "enqueue", run="T/r0"),
            Event(4, "enqueue", run="T/r1"), Event(4.1, "enqueue", run="T/r1"),
        ],
        seed=2500039, store="database", commit_latency=0.15, message_seconds=1.0,
    ),
    "the judge forgets that rows stay in the outbox behind a message that is set aside": Story(
        workflow(),
        [Event(2, "transact", accounts="aa", plan=("fail",) * 3), Event(3, "transact", accounts="aabab")],
        knobs={"delivery.in_flight.RECEIVER_MESSAGES_MAX": 2}, outbox={}, accounts={},
    ),
    "messages wait for minutes behind one that was erased with its sender": Story(
        workflow(),
        [
            Event(0, "call", account="b", method="forward", arguments=("a", 3, ("fail",) * 3)),
            Event(6, "call", account="b", method="close", arguments=(True,)),
        ],
        accounts={}, seed=260,
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", STORIES)
def test_story_keeps_the_laws(name, request):
    if judge(STORIES[name]).violations:
        pytest.fail(search.describe_story(STORIES[name], f"pytest {shlex.quote(request.node.nodeid)}"), pytrace=False)
