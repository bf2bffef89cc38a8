"""A bad day in Chromium: find the cause, pause, cancel by a filter, resume the runs of one error, and go on."""

import re

import pytest

from app.support.bad_day import EXECUTING, REAL, REFUSED, UNKNOWN_PAPER, bad_day
from cli.running import PATIENCE, until
from console.test_browser import page
from console.test_pages import visit

__all__ = ["page"]

WIDTH, HEIGHT = 1366, 768


class Operator:
    """Uses the console only by what its pages say."""

    def __init__(self, page, day):
        self.page, self.day = page, day

    def click(self, name, role="link", within="body"):
        with self.page.expect_navigation():
            self.page.locator(within).get_by_role(role, name=name, exact=True).first.click()

    def reads(self, selector, pattern):
        def shown():
            return " ".join(" ".join(self.page.locator(selector).all_inner_texts()).split())

        try:
            until(lambda: re.search(pattern, shown()))
        except AssertionError:
            pytest.fail(f"{selector} lacks {pattern!r}: {self.page.inner_text('main')}")

    def confirm(self, question, answer):
        self.reads("h1", re.escape(question))
        self.click("Confirm", "button")
        self.reads("main", re.escape(answer))

    def find_the_cause(self, has_worker):
        sizes, task = self.day.sizes, self.day.task
        self.click("App")
        self.reads(".heading", "needs attention" if has_worker else "unavailable")
        self.reads("#failures", f"{sizes.refused} failed {task('invoice')} {re.escape(REFUSED)}")
        self.reads("#failures", f"{sizes.unknown_paper} failed {task('invoice')} {UNKNOWN_PAPER}")
        self.reads("#failures [open] pre", r"in invoice raise ConnectionError")
        if has_worker:
            self.reads("#queues tbody", rf"default .*{sizes.newsletters + sizes.invoices:,} .*(not shrinking|growing)")
            self.reads("#attempts", rf"({task('export')} \d [\d.]+ (m?s|min) w1 ?){{{EXECUTING}}}")
        else:
            command = "quorate app run" if self.day.project is None else "manage.py quorate_worker"
            self.reads("#no-worker", f"first pause the queues.*{command}")
            self.reads("#queues tbody", r"default no worker .*[1-9]")
        assert "perform" not in "".join(self.page.locator("#reasons, #trouble").all_inner_texts())
        for section in ("#queues", "#failures", "#attempts"):
            box = self.page.locator(section).bounding_box()
            assert box["y"] + box["height"] <= HEIGHT, section

    def search(self, task, arguments):
        self.click("Runs")
        self.page.get_by_label("Task or workflow").first.fill(self.day.task(task))
        self.page.get_by_label("Arguments contain").fill(arguments)
        self.click("Filter", "button")


@pytest.mark.slow
@pytest.mark.parametrize("has_worker", [True, False], ids=["running", "stopped"])
@pytest.mark.parametrize("is_django", [False, True], ids=["own", "Django"])
def test_operator_gets_through_a_bad_day(url, page, is_django, has_worker):
    if is_django:
        pytest.importorskip("django")
    problems, sizes = [], REAL
    page.on("pageerror", lambda error: problems.append(error))
    page.on("console", lambda message: "Content Security" in message.text and problems.append(message.text))
    page.set_viewport_size({"width": WIDTH, "height": HEIGHT})
    with bad_day(url, sizes, is_django=is_django) as day, visit(url) as http:
        if not has_worker:
            day.stop_worker()
        page.goto(f"{http.base_url}?token=right")
        operator = Operator(page, day)
        operator.find_the_cause(has_worker)
        operator.click("Pause queue")
        operator.confirm(f"Pause the queue default of {day.app}?", "Done: Pause")
        operator.reads("#queues tbody", "default paused")

        operator.search("invoice", "4711")
        operator.reads(".listing tbody", rf"^{day.task('invoice')} \S+ 4711(, .A4.)? waiting [\w. ]+ is paused$")
        operator.search("newsletter", "spring")
        operator.reads(".listing tbody", '"spring" waiting')
        if not has_worker:
            assert "Cancel all" not in page.inner_text("main")
            day.start_worker()
        day.release()  # the pause alone now holds the newsletters back
        operator.click("Cancel all that match…")
        count, task = f"{sizes.newsletters:,}", day.task("newsletter")
        operator.confirm(f"Cancel {count} open runs of {task}?", f"Canceled {count} of {count} runs")
        operator.click("Go to the app")

        day.mend()
        operator.click("Resume these…", within="#failures [open]")
        count, task = sizes.refused, day.task("invoice")
        operator.confirm(f"Resume {count} failed runs of {task}?", f"Resumed {count} of {count} runs")
        operator.click("Go to the app")
        assert day.done()["invoice"] == 0
        operator.click("Resume queue")
        operator.confirm(f"Resume the queue default of {day.app}?", "Done: Resume")
        until(lambda: day.done()["invoice"] == sizes.invoices + sizes.refused, 4 * PATIENCE)
        operator.reads("#queues tbody", f"^default 0 .* is empty 0 0 0 {sizes.unknown_paper} ")
        operator.reads("#failures summary", f"^{sizes.unknown_paper} failed [^*]*$")
        assert day.done()["newsletter"] == 0

        page.set_viewport_size({"width": 390, "height": 800})
        for name in ("App", "Tasks", "Runs"):
            operator.click(name)
            assert page.evaluate("document.documentElement.scrollWidth") == 390
    assert not problems
