"""The console in Chromium, while workers and nodes are killed. One test, because starting a browser is costly."""

import contextlib
import json
import re
import shutil
from pathlib import Path
from urllib.parse import urljoin

import pytest

from app.admin.conftest import Shell
from app.support.apps import admin_app
from cli.running import PATIENCE, Command, invoke, until
from quorate.testing import ProcessCluster

MARKUP = "<script>document.title='run'</script><img src=x>"


@contextlib.contextmanager
def open_chromium():
    api = pytest.importorskip("playwright.sync_api")
    chromium = shutil.which("chromium") or pytest.skip("chromium is not on the PATH")
    with api.sync_playwright() as playwright:
        options = ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
        with contextlib.closing(playwright.chromium.launch(executable_path=chromium, args=options)) as browser:
            yield browser


@pytest.fixture
def page():
    with open_chromium() as browser:
        page = browser.new_page(viewport={"width": 390, "height": 800})
        page.set_default_timeout(PATIENCE * 1000)
        yield page


@pytest.mark.slow
def test_pages_follow_kills_and_agree_with_the_commands(page):
    problems, requests, here = [], [], Path(admin_app.__file__).parent
    page.on("pageerror", lambda error: problems.append(error))
    page.on("console", lambda message: "Content Security" in message.text and problems.append(message.text))
    page.on("request", lambda request: requests.append(request.url))

    def open_page(name):
        with page.expect_navigation():
            page.get_by_role("link", name=name, exact=True).first.press("Enter")
        assert page.evaluate("document.documentElement.scrollWidth") == 390
        assert page.locator(".scroll").evaluate_all("all => all.every(box => box.scrollWidth <= box.clientWidth)")

    def grid_agrees(owners):
        slots = shell.json("slots bank")["slots"]
        shown = page.locator(".grid i").evaluate_all("cells => cells.map(cell => cell.title)")
        return {row["owner"] for row in slots} == owners and shown == [
            f"{row['slot']}: {row['owner']}" for row in slots
        ]

    def roles_agree():
        members = json.loads(invoke("status", "--json", cwd=here, QUORATE_URL=cluster.url).stdout)["members"]
        roles = [member["role"] for member in sorted(members, key=lambda member: member["name"])]
        return "leader" in roles and page.locator("#members th + td .badge").all_inner_texts() == roles

    with ProcessCluster() as cluster, contextlib.ExitStack() as stack:
        shell = Shell(cluster.url)
        console, *workers = (
            stack.enter_context(Command(*command.split(), cwd=here, QUORATE_URL=cluster.url))
            for command in (
                "console --listen=0 --allow-actions",
                "app run admin_app:app --name=w1", "app run admin_app:app --name=w2",
            )
        )  # fmt: skip
        for worker in workers:
            worker.line("worker started")
        shell.run("state set bank Account", MARKUP, json.dumps([MARKUP]))
        page.goto(console.line("console: ").removeprefix("console: "))
        base = page.url.removesuffix("app?app=bank")
        assert page.inner_text("h1") == "bank"
        open_page("Cluster")
        open_page("Make leader")
        page.get_by_role("button", name="Confirm").press("Enter")
        console.line("done: 'Transfer")
        page.get_by_text("Done:").wait_for()
        until(roles_agree)

        for name in ("Jobs", "Coordination", "App", "Slots"):
            open_page(name)
        until(lambda: grid_agrees({"w1", "w2"}))
        workers[0].process.kill()
        until(lambda: grid_agrees({"w2"}))

        open_page("Components")
        open_page(MARKUP)
        assert json.loads(page.inner_text("pre")) == shell.json("state get bank Account", MARKUP)["value"]
        page.keyboard.type("/half typed")
        shell.run("state set bank Account", MARKUP, json.dumps(f"live {MARKUP}"))
        page.get_by_text(f"live {MARKUP}").wait_for()
        assert page.locator("main script, main img").count() == 0

        for name in cluster.names[:2]:
            cluster.kill(name)
        page.get_by_text("No quorum.").wait_for()
        assert "live" in page.inner_text(".stale pre")
        cluster.restart(cluster.names[0])
        page.locator(".stale").wait_for(state="detached")
        page.get_by_text(re.compile(r"Member \w+ does not answer")).wait_for()
        assert page.evaluate("document.activeElement.value") == "half typed"

        assert console.end() == 0
        page.get_by_text("The console does not answer.").wait_for()
    assert not problems
    assert {urljoin(url, "/") for url in requests} == {urljoin(base, "/")}
