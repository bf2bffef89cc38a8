"""The day of support/bad_day.py, as an operator gets through it with the commands."""

import pytest

from app.support.bad_day import EXECUTING, REAL, REFUSED, SMALL, UNKNOWN_PAPER, bad_day

LATE_NEWSLETTERS = 5


@pytest.mark.parametrize(
    ("sizes", "is_django", "is_stopped"),
    [
        pytest.param(SMALL, False, False, id="small-own-running"),
        pytest.param(SMALL, True, True, id="small-django-stopped"),
        pytest.param(REAL, False, False, id="real-own-running", marks=pytest.mark.slow),
        pytest.param(REAL, False, True, id="real-own-stopped", marks=pytest.mark.slow),
        pytest.param(REAL, True, False, id="real-django-running", marks=pytest.mark.slow),
        pytest.param(REAL, True, True, id="real-django-stopped", marks=pytest.mark.slow),
    ],
)
def test_operator_finds_the_cause_and_clears_the_queue(url, shell, sizes, is_django, is_stopped):
    with bad_day(url, sizes, is_django=is_django) as day:
        if is_stopped:
            day.stop_worker()
        find_the_cause(shell, day)
        shell.run(f"queues {day.app} default --pause")
        cancel = f"runs cancel {day.app} {day.task('newsletter')} --arguments spring"
        if is_stopped:
            day.enqueue([["newsletter", number, "spring"] for number in range(LATE_NEWSLETTERS)])
            start_after_reading(shell, day)
        else:
            check_attempts(shell, day)

        unwanted = sizes.newsletters + LATE_NEWSLETTERS * is_stopped
        assert f"{unwanted:,} runs match" in shell.run(cancel, code=2).stderr  # it has not been confirmed
        assert shell.json(f"{cancel} --yes")["canceled"] == unwanted
        assert shell.json(f"{cancel} --yes")["canceled"] == 0
        day.wait_for(unwanted, status="canceled")
        day.mend()
        assert shell.json(f"runs resume {day.app} --status failed", "--error", REFUSED)["resumed"] == sizes.refused
        assert not day.done()

        day.release()
        shell.run(f"queues {day.app} default --resume")
        day.wait_for(0, status="open")
        assert day.done() == {"export": EXECUTING, "invoice": sizes.invoices + sizes.refused}
        assert [group["title"] for group in shell.json(f"runs failures {day.app}")["groups"]] == [UNKNOWN_PAPER]


def find_the_cause(shell, day):
    groups = shell.json(f"runs failures {day.app}")["groups"]
    assert [(group["task"], group["title"], group["count"], group["is_lower_bound"]) for group in groups] == [
        (day.task("invoice"), REFUSED, day.sizes.refused, False),
        (day.task("invoice"), UNKNOWN_PAPER, day.sizes.unknown_paper, False),
    ]
    assert "raise ConnectionError" in groups[0]["traceback"]
    shown = shell.run(f"runs show {day.app} {day.task('invoice')} {groups[1]['id']}").stdout
    assert [text in shown for text in ("raise KeyError(paper)", '"B9"', "enqueued_at")] == [True, True, False]
    assert "perform" not in shown.partition("started:")[0]

    [order] = shell.json(f"runs list {day.app} --queue default --arguments 4711")["runs"]
    assert (order["task"], order["stage"], order["arguments"][:4]) == (day.task("invoice"), "waiting", "4711")


def check_attempts(shell, day):
    runs = shell.json(f"runs list {day.app} --stage executing")["runs"]
    assert [(run["task"], run["worker"], bool(run["since"])) for run in runs] == [
        (day.task("export"), "w1", True)
    ] * EXECUTING


def start_after_reading(shell, day):
    notes = shell.run(f"runs list {day.app} --arguments 4711").stderr
    assert ("no worker runs, so this leaves out the tasks in the database's outbox" in notes) == bool(day.project)
    day.start_worker()
