"""What an operator does in Chromium without thinking: click twice, go back, type slowly, and mistype."""

import contextlib
import itertools
import re

import pytest

import quorate
from cli.running import PATIENCE, until
from console.desk import open_desk
from console.test_browser import open_chromium
from quorate.console import confirmations

pytestmark = pytest.mark.slow
_schemas = itertools.count()


@pytest.fixture(scope="module")
def chromium():
    with open_chromium() as browser:
        yield browser


@pytest.fixture
def page(chromium):
    with contextlib.closing(chromium.new_page(viewport={"width": 1366, "height": 768})) as page:
        page.set_default_timeout(PATIENCE * 1000)
        yield page


@pytest.fixture(params=["nodes", "postgres"])
def desk(request, page):
    if request.param == "nodes":
        url = request.getfixturevalue("url")
    else:
        url = f"{request.getfixturevalue('database').url}?schema=desk_{next(_schemas)}"
    problems = []
    page.on("pageerror", lambda error: problems.append(error))
    page.on("console", lambda message: "Content Security" in message.text and problems.append(message.text))
    with open_desk(url) as desk:
        page.goto(f"{desk.http.base_url}?token=right")
        desk.open = lambda path: page.goto(f"{desk.http.base_url}{path}")
        yield desk
        page.goto("about:blank")
    assert not problems


def click(page, name):
    with page.expect_navigation():
        page.locator("main").locator("a, button").get_by_text(name, exact=True).first.click()


def text_of(page, selector="main"):
    return " ".join(page.inner_text(selector).split())


def wait_for_refresh(page):
    """The second request is sent only after the page has taken in the first answer."""
    for _ in range(2):
        with page.expect_response(lambda response: response.request.resource_type == "fetch"):
            pass


def confirm_twice(page):
    """Send the form twice at once, as a double click does if the second one gets through, and then click twice."""
    page.evaluate("""() => {
        const send = () => fetch(document.querySelector("form").getAttribute("action") ?? "", { method: "POST" });
        return Promise.all([send(), send()]).then(() => {});
    }""")
    with page.expect_navigation():
        page.get_by_role("button", name="Confirm").dblclick()


def test_repeated_confirmation_takes_effect_once(page, desk):
    desk.start("a")
    desk.open("runs?id=a")
    page.get_by_label("Name of the signal").fill("paid")
    page.get_by_label("Value as JSON").fill("500")
    click(page, "Send")
    confirm_twice(page)
    assert re.search("Done: Send paid.* 1 unread of paid", text_of(page))
    page.go_back()
    page.get_by_text("This was done").wait_for()
    assert page.get_by_role("button", name="Confirm").count() == 0

    desk.open("jobs")
    click(page, "Run now")
    confirm_twice(page)
    page.locator("#history").get_by_text("done").wait_for()
    assert (page.locator("#history tbody tr").count(), desk.effects["report"]) == (1, 1)

    desk.open("runs?status=open")
    click(page, "Cancel all that match…")
    confirm_twice(page)
    assert "Canceled 1 of 1 run" in text_of(page)


def test_second_click_does_not_confirm_the_page_that_the_first_has_opened(page, desk):
    desk.open("jobs")
    click(page, "Run now")
    box, posts = page.get_by_role("button", name="Confirm").bounding_box(), []
    page.on("request", lambda request: request.method == "POST" and posts.append(request))
    page.mouse.move(box["x"] + 5, box["y"] + 5)
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    click(page, "Back")
    assert not posts


def test_form_of_a_filter_agrees_with_the_runs_that_an_action_selects(page, desk):
    desk.start("a", "tea")
    desk.start("b", "coffee")
    desk.open("runs?status=open")
    field, cancel_all = page.get_by_label("Arguments contain"), page.get_by_text("Cancel all that match…")
    field.fill("tea")
    cancel_all.wait_for(state="hidden")
    assert "Choose Filter" in text_of(page)
    click(page, "Filter")
    click(page, "Cancel all that match…")
    assert re.search(r"Cancel 1 open run of Order\? Filter: The arguments contain tea\.", text_of(page))
    page.go_back()
    assert field.input_value() == "tea"
    page.go_back()
    page.locator(".listing").get_by_text("coffee").wait_for()
    assert field.input_value() == ""
    click(page, "Cancel all that match…")
    assert "No filter: these are all open runs of the app desk." in text_of(page)


def test_done_is_said_only_while_it_is_true(page, desk, monkeypatch):
    monkeypatch.setattr(confirmations, "NOTICE_SECONDS", 10 * PATIENCE)
    desk.start("a")
    desk.open("runs?id=a")
    click(page, "Cancel run")
    desk.complete("a")
    click(page, "Confirm")
    assert re.search("did not complete .* has ended as completed", text_of(page))

    desk.open("app")
    click(page, "Pause queue")
    click(page, "Confirm")
    wait_for_refresh(page)
    assert "Done: Pause the queue mail" in text_of(page)
    desk.call(desk.mail.resume())
    page.get_by_text("Done:").wait_for(state="detached")

    desk.open("jobs")
    click(page, "Run now")
    click(page, "Confirm")
    assert "Done: Trigger" in text_of(page)
    monkeypatch.setattr(confirmations, "NOTICE_SECONDS", 0)
    page.get_by_text("Done:").wait_for(state="detached")


def test_refresh_keeps_what_is_typed(page, desk):
    desk.start("a")
    desk.call(desk.Note.at("anna", timeout=PATIENCE).write("text"))
    for path in ("runs", "tasks", "component", "coordination", "runs?id=a"):
        desk.open(path)
        fields = page.locator("main input:visible:not([type=number])")
        for field in fields.all():
            field.fill("half typed")
        # Whatever comes and goes around a form, the refresh must find the form again.
        page.evaluate("""() => {
            for (let node of [...document.forms]) {
                for (; node.getAttribute("id") !== "content"; node = node.parentNode) {
                    for (const name of [node.nodeName, "hr"]) {
                        node.parentNode.insertBefore(document.createElement(name), node);
                    }
                }
            }
        }""")
        wait_for_refresh(page)
        assert page.locator("hr").count() == 0
        assert {field.input_value() for field in fields.all()} == {"half typed"}, path
        assert page.evaluate("document.activeElement.value") == "half typed", path
    desk.stop_worker()
    page.get_by_text("No worker runs.").wait_for()
    assert page.get_by_label("Value as JSON").input_value() == "half typed"
    assert page.get_by_role("button", name="Send").is_disabled()


def test_mistake_does_not_lose_the_form(page, desk):
    desk.start("a")
    desk.open("runs")
    page.get_by_label("Task or workflow").first.fill("leter")
    page.get_by_label("Arguments contain").fill("anna")
    click(page, "Filter")
    assert re.search("leter.* letter", text_of(page, "#refusal"))
    assert "Cancel all" not in text_of(page)
    page.get_by_label("Task or workflow").first.fill("letter")
    click(page, "Filter")
    assert (page.inner_text("h1"), page.get_by_label("Arguments contain").input_value()) == ("letter", "anna")

    desk.open("runs?id=a")
    for name, value, problem in ("payed", "500", "Unknown signal"), ("paid", '"much"', "int"), ("paid", "{", "JSON"):
        page.get_by_label("Name of the signal").fill(name)
        page.get_by_label("Value as JSON").fill(value)
        click(page, "Send")
        assert re.search(f"did not complete .*{problem}", text_of(page))
        click(page, "Back")
        assert [field.input_value() for field in page.locator("#signals input:visible").all()] == [name, value]


def test_last_worker_is_not_drained(page, desk):
    desk.open("app")
    click(page, "Drain")
    assert re.search("Cannot drain w1.* no other worker.* start another worker", text_of(page))
    click(page, "Back")
    assert "active" in text_of(page, "#workers")


def test_long_values_all_holders_and_spaces_can_be_read(page, desk):
    keys, value = ["a b", "a  b", "a b ", " a b"], "x" * 30_000 + "the end"
    for key in keys:
        desk.call(desk.Note.at(key, timeout=PATIENCE).write(value))
    with quorate.connect(desk.url, timeout=PATIENCE) as client, contextlib.ExitStack() as stack:
        client.put_many(dict.fromkeys(keys, value.encode()))
        permits = [stack.enter_context(client.semaphore("pool", 12, lease=60).acquire()) for _ in range(12)]
        desk.open("coordination")
        assert len(set(page.locator("#keys tbody th").all_inner_texts())) == len(keys)
        click(page, "Show all")
        assert value in text_of(page, "#keys")
        click(page, "and 2 more")
        assert all(f"token {permit.token}" in text_of(page, "#permits") for permit in permits)

    desk.open("component?component=Note")
    assert len(set(page.locator("#keys tbody a").all_inner_texts())) == len(keys)
    click(page, "a b")
    for section in "#state", "#maps":
        assert value not in text_of(page, section)
        with page.expect_navigation():
            page.locator(section).get_by_text("Show all").click()
        assert value in text_of(page, section)
        assert page.evaluate("document.documentElement.scrollWidth") == 1366


def test_rates_count_a_burst_from_before_the_first_look(page, desk):
    desk.call(desk.mail.pause())
    for number in range(120):
        desk.call(desk.letter.at(timeout=PATIENCE).start(str(number)))
    desk.open("app")
    until(lambda: "120" in text_of(page, "#queues [data-label=waiting]"))
    assert float(text_of(page, "#queues [data-label='in/s']")) > 0
