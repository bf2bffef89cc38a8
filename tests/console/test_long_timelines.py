"""The timeline of a long run: folded loops, the filter, paging, notes of repairs, and the size of the page."""

import itertools
import random
import re

import pytest
from msgspec.structs import replace

from app.admin.test_run_commands import start
from console.test_browser import page
from console.test_pages import MARKUP, target, visit, words
from console.test_run_pages import at
from quorate.app.admin.run_reader import AppRuns
from quorate.app.workflows.operations.control import AttemptReport, RepairReport, StepReport
from quorate.console import runs
from quorate.console.folding import fold, is_troubled, tally

__all__ = ["page", "start"]

FAILURE = AttemptReport(at(0), at(1), "OSError: no connection")


def steps_named(names, **fields):
    """Return completed steps. A name that ends with ! has failed, and one that ends with ? was retried."""
    steps = []
    for position, name in enumerate(names, 1):
        failures = (FAILURE,) if name.endswith("?") else ()
        state, error = ("failed", "declined") if name.endswith("!") else ("completed", "")
        step = StepReport(
            position, "step", name.rstrip("!?"), state, "app.py:1", False, at(position), at(position + 0.5), None,
            1 + len(failures), failures, [f"item {position}"], None, error,
        )  # fmt: skip
        steps.append(replace(step, **fields))
    return steps


def outline(rows):
    return [" ".join(f"{group.name}{len(group.steps)}" for group in tally(row.steps)) for row in rows]


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("", []),
        ("a a a", ["a1", "a1", "a1"]),
        ("a b c d e", ["a1", "b1", "c1", "d1", "e1"]),
        ("x " + "a b c " * 500 + "y", ["x1", "a500 b500 c500", "y1"]),
        ("a " * 5 + "b " * 5, ["a5", "b5"]),
        ("a b a c a b a a c b", ["a5 b3 c2"]),
        ("a b b b c " * 3, ["a3 b9 c3"]),
        ("a b a b a? b a b a b! a b a b", ["a2 b2", "a1", "b2 a2", "b1", "a2 b2"]),
    ],
    ids=["none", "short", "no loop", "alternating", "two loops", "branches", "nested", "trouble"],
)
def test_loops_are_folded(names, expected):
    assert outline(fold(steps_named(names.split()))) == expected


def test_calls_of_different_keys_are_one_loop():
    steps = steps_named([f"Stock 'item. {number}'.reserve" for number in range(9)], kind="call")
    assert outline(fold(steps)) == ["Stock.reserve9"]


def test_fold_ends_at_a_repair_a_compensation_and_an_open_step():
    steps = steps_named("a" * 8) + steps_named("a" * 4, is_compensation=True)
    steps += steps_named("a" * 5, position=0, state="running", ended=None, is_compensation=True)
    assert [(row.first, row.last) for row in fold(steps, [5, 99])] == [(1, 4), (5, 8), (9, 12), (13, 17)]


@pytest.mark.parametrize("seed", range(20))
def test_folding_keeps_every_step_and_hides_no_failure(seed):
    steps = steps_named(random.Random(seed).choices(["a", "b", "c", "a?", "b!"], [30, 30, 5, 2, 2], k=300))
    rows = fold(steps)
    assert [step for row in rows for step in row.steps] == steps
    assert all(row.steps[0].position == row.first for row in rows)
    assert all(len(row.steps) == 1 for row in rows if any(step.failures or step.error for step in row.steps))


@pytest.fixture
def pretend(start, monkeypatch):
    """Give the run "a" other steps and repairs."""

    def pretend(steps, repairs=()):
        async def report(reader, workflow, id):
            reads.append(id)
            return replace(await real(reader, workflow, id), steps=steps, repairs=list(repairs))

        monkeypatch.setattr(AppRuns, "report", report)
        return reads

    real, reads = AppRuns.report, []
    start("a")
    return pretend


@pytest.mark.parametrize("count", [2000, 10_000])
def test_long_loop_is_a_small_page_that_shows_its_trouble(url, pretend, count):
    names = ["fetch", "store"] * (count // 2)
    names[100], names[1501] = "fetch?", "store!"
    pretend(steps_named(names))
    with visit(url) as http:
        overview = http.get("/runs?id=a")
        assert len(overview.content) < 15_000
        for expected in (
            '1–100 fetch ×50 , store ×50 "item 1" … "item 99"', '101 fetch step · 2 attempts "item 101" retried',
            "completed after OSError: no connection", '1502 store step "item 1502" failed', "Failures and retries 2",
        ):  # fmt: skip
            assert expected in words(overview)
        opened = http.get(target(overview, "Show these 100 steps"))
        assert re.findall(r'id="step-(\d+)"', opened.text) == [str(number) for number in range(1, 51)]
        assert "51 to 100 of" in words(http.get(target(opened, "Later steps")))
        assert "Failures and retries on other pages: 2" in words(opened)
        trouble = http.get(target(opened, "Failures and retries on other pages: 2"))
        assert re.findall(r'id="(?:step|loop)-(\d+)"', trouble.text) == ["101", "1502"]
        assert "96 to 145 of" in words(http.get(target(trouble, "Show among its neighbors")))
        for query in ("from=99999", "to=0", "from=9&to=3", "show=x"):
            assert http.get(f"/runs?id=a&{query}").status_code == 200


def test_page_is_bounded_when_every_step_is_long_and_retried(url, pretend):
    long = "x" * 2000
    failures = tuple(AttemptReport(at(number), at(number + 0.001), long) for number in range(10))
    pretend(steps_named(["fetch"] * 10_000, failures=failures, attempts=11, arguments=[long], value=long * 9))
    with visit(url) as http:
        response = http.get("/runs?id=a")
        assert len(response.content) < 350_000
        whole = words(http.get(target(response, "Show in full")))
        assert (whole.count("Failed attempt"), long * 9 in whole) == (10, True)


@pytest.mark.parametrize("show", ["", "all", "trouble"])
def test_paging_reaches_each_failure_and_repair_once(url, pretend, monkeypatch, show):
    monkeypatch.setattr(runs, "PAGE_ROWS", 3)
    names = "a a a a a b! a a? a a a a a a? a b! a b! a"
    steps = steps_named(names.split())
    pretend(steps, [RepairReport(at(0), "stuck", position, position) for position in (1, 4, 7, 20)])
    with visit(url) as http:
        pages = [http.get(f"/runs?id=a&show={show}")]
        while "Earlier steps" in pages[0].text:
            pages.insert(0, http.get(target(pages[0], "Earlier steps")))
    shown = re.findall(r'id="step-(\d+)"|Resumed from step (\d+)', "".join(response.text for response in pages))
    troubled = {str(step.position) for step in steps if is_troubled(step)}
    order = [step or f"repair {repair}" for step, repair in shown if repair or step in troubled]
    assert order == ["repair 1", "repair 4", "6", "repair 7", "8", "14", "16", "18", "repair 20"]


def test_names_and_arguments_stay_text(url, pretend):
    pretend(steps_named(itertools.chain([MARKUP] * 4, [f"{MARKUP}!"]), arguments=["<img src=x>"]))
    with visit(url) as http:
        response = http.get("/runs?id=a")
    assert f'{MARKUP} ×4 "<img src=x>"' in words(response)
    assert not re.search("<script>alert|<img src=x", response.text)


def test_report_is_reused_between_updates(url, pretend, monkeypatch):
    monkeypatch.setattr(runs, "ENDED_REST", 1e12)
    reads = pretend(steps_named("abc"))
    with visit(url) as http:
        for query in ("", "", "&show=all"):
            assert "3 c step" in words(http.get(f"/runs?id=a{query}"))
    assert reads == ["a"]


@pytest.mark.slow
def test_folded_row_opens_in_a_narrow_browser(url, start, page):
    start("a", *(f"room {number}" for number in range(60)), "flaky", "wait")
    problems = []
    page.on("console", lambda message: "Content Security" in message.text and problems.append(message.text))
    with visit(url) as http:
        page.goto(f"{http.base_url}?token=right")
        page.goto(f"{http.base_url}runs?id=a")
        page.locator("#loop-1 summary").press("Enter")
        assert page.evaluate("document.documentElement.scrollWidth") == 390
        page.get_by_role("link", name="Show these 60 steps").click()
        page.locator("#step-50 summary", has_text='"room 49"').wait_for()
        page.get_by_role("link", name="Failures and retries 1").click()
        page.locator("#step-61 summary", has_text="no connection").wait_for()
    assert not problems
