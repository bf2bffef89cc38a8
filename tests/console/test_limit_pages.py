"""The page of limits, runs by group, and the outputs of a run."""

import pytest

from app.admin.test_limit_commands import MARKUP, busy
from app.support.apps.streaming_app import Streaming
from console.test_browser import page
from console.test_pages import act, target, visit, words
from polling import until
from quorate.app.sync import SyncRunning

__all__ = ["busy", "page"]


def test_page_shows_holders_and_waiters_and_pauses_a_limit(url, busy):
    with visit(url) as http:
        shown = http.get("/limits")
        assert "jobs 1 at once 1 3" in words(shown)
        assert f"{MARKUP} 7 1" in words(shown)
        assert MARKUP not in shown.text
        assert "Job 'holder' a 0" in words(shown)
        assert "jobs: paused until it is resumed" in words(act(http, "/limits", "Pause starts"))
        assert busy.running.call(busy.jobs.status()).paused_seconds
        assert "paused" not in words(act(http, "/limits", "Resume starts"))
        until(lambda: http.get("/runs?workflow=Job&group=a").status_code == 200)
        runs = http.get("/runs?workflow=Job&group=a")
        assert ("a2" in words(runs), "b1" in words(runs)) == (True, False)
        assert "group a · waits for admission to the limit jobs" in words(http.get(target(runs, "a1")))
        assert http.get("/runs?workflow=Job&group=%0A").status_code == 400
    with visit(url, allow_actions=False) as http:
        assert "Pause starts" not in words(http.get("/limits"))


@pytest.mark.slow
def test_page_of_a_run_shows_its_outputs_live(url, page):
    async def script(self, input):
        await self.words.emit("first")
        await self.go.wait()
        await self.do("speak")

    async def speak(self):
        await self.words.emit(MARKUP)
        raise ConnectionError

    world = Streaming()
    world.scripts["speak"] = speak
    with SyncRunning(lambda: world.app.run(url)) as running, visit(url) as http:
        run = running.call(world.start(script))
        page.goto(f"{http.base_url}?token=right")
        page.goto(f"{http.base_url}runs?id=run")
        page.locator("#output-words").get_by_text('"first"').wait_for()
        running.call(run.signal(world.Flow.go, None))
        page.locator("#output-words").get_by_text(MARKUP).wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") == 390
