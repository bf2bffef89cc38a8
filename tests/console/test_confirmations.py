"""An action runs at most once, only as it was described, and its page says what has really happened."""

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorate
from app.admin.conftest import Shell
from cli.running import PATIENCE, until
from console.desk import open_desk
from console.test_lifetimes import output
from console.test_pages import act, confirm, target, words
from quorate.app.workflows.operations.control import RunControl
from quorate.console import confirmations, coordination
from quorate.errors import RequestTimeout


@pytest.fixture(scope="module")
def desk(address):
    with open_desk(f"{address}/confirmations") as desk:
        yield desk


def ask(desk, action, id, **fields):
    return desk.http.get("/action", params={"action": action, "app": "desk", "workflow": "Order", "id": id, **fields})


def test_repeated_request_gets_the_outcome_of_the_first(desk, monkeypatch):
    http = desk.http
    desk.start("twice")
    question = ask(desk, "signal", "twice", signal="paid", value="5")
    with ThreadPoolExecutor() as pool:
        assert all("1 unread of paid" in words(answer) for answer in pool.map(http.post, [question.url] * 4))
    monkeypatch.setattr(confirmations, "NOTICE_SECONDS", 0)
    assert "is not repeated" in words(http.post(question.url))
    monkeypatch.setattr(confirmations, "KEPT_MAX", 1)
    for _ in range(10):
        ask(desk, "cancel", "twice")
    assert "too old" in http.post(question.url).text
    assert "1 unread of paid" in words(http.get("/runs?id=twice"))


def test_lost_answer_is_not_called_a_refusal_and_is_not_sent_again(desk, monkeypatch):
    sent = []

    async def time_out(*arguments):
        sent.append(arguments)
        raise RequestTimeout("no answer in time")

    desk.start("lost")
    monkeypatch.setattr(RunControl, "signal", time_out)
    question = ask(desk, "signal", "lost", signal="paid", value="5")
    for _ in range(2):
        assert "may have taken effect" in confirm(desk.http, question).text
    assert len(sent) == 1


@pytest.mark.parametrize("action", ["cancel", "end", "signal"])
def test_run_that_has_completed_meanwhile_is_refused(desk, action):
    desk.start(action)
    question = ask(desk, action, action, signal="paid", value="5")
    desk.complete(action)
    for refusal in confirm(desk.http, question), ask(desk, action, action, signal="paid", value="5"):
        assert (refusal.status_code, "has ended as completed" in refusal.text) == (400, True)


def test_run_that_completes_just_before_the_cancel_arrives_is_not_called_canceled(desk, monkeypatch):
    async def complete_first(control, workflow, id):
        await control.signal(workflow, id, "close", True)
        while (await control.status(workflow, id)).ended is None:
            pass
        await cancel(control, workflow, id)

    cancel = RunControl.cancel
    monkeypatch.setattr(RunControl, "cancel", complete_first)
    for id in "one", "page", "command":
        desk.start(id, f"late {id}")
    assert "has ended as completed" in confirm(desk.http, ask(desk, "cancel", "one")).text
    result = act(desk.http, "/runs?arguments=late+page", "Cancel all that match…")
    assert re.search("Canceled 0 of 1 run .* has ended as completed", words(result))
    assert Shell(desk.url).json("runs cancel desk --yes", "--arguments=late command", code=1)["canceled"] == 0


def test_new_run_with_the_same_id_is_spared(desk):
    desk.start("reused", "erased")
    question = ask(desk, "end", "reused")
    desk.complete("reused")
    Shell(desk.url).run("runs erase desk Order --arguments=erased --yes")
    desk.start("reused")
    assert "Another run has the id" in confirm(desk.http, question).text
    assert desk.status("reused").status == "running"


def test_trigger_that_the_job_skips_is_not_done(desk):
    desk.is_report_held = True
    assert "Done: Trigger" in words(act(desk.http, "/jobs", "Run now"))
    assert "the previous run was still active" in act(desk.http, "/jobs", "Run now").text
    desk.is_report_held = False


def test_notice_ends_with_its_effect(desk, monkeypatch):
    monkeypatch.setattr(confirmations, "NOTICE_SECONDS", 10 * PATIENCE)
    page = act(desk.http, "/app", "Pause queue").url
    assert "Done: Pause" in words(desk.http.get(page))
    desk.call(desk.mail.resume())
    until(lambda: "Done:" not in words(desk.http.get(page)))


def test_question_about_many_runs_states_its_filter(desk):
    desk.start("filtered", "oolong")
    link = "/action?action=cancel_all&app=desk"
    assert "No filter: these are all open runs of the app desk." in words(desk.http.get(link))
    expected = "Filter: The task or workflow is Order . The arguments contain oolong ."
    assert expected in words(desk.http.get(f"{link}&workflow=Order&arguments=oolong"))


@pytest.mark.parametrize(
    ("page", "field", "text"),
    [
        ("runs", "workflow", "leter"), ("runs", "older", "9" * 19), ("runs", "group", "g" * 5000),
        ("coordination", "prefix", "p" * 5000), ("coordination", "namespace", "n" * 5000), ("app", "app", "dsk"),
    ],
    ids=lambda text: text[:10],
)  # fmt: skip
def test_refused_field_stays_in_its_form(desk, page, field, text):
    response = desk.http.get(f"/{page}", params={field: text})
    assert response.status_code == 400
    assert f'name="{field}" value="{text}"' in response.text
    assert ('id="refusal"' in response.text, "action=" in re.sub("<form[^>]*>", "", response.text)) == (True, False)


def test_every_holder_is_listed_and_has_the_right_warning(desk, monkeypatch, tmp_path):
    monkeypatch.setattr(coordination, "PAGE_CLAIMS", 60)
    with quorate.connect(desk.url, timeout=PATIENCE) as client, contextlib.ExitStack() as stack:
        for _ in range(100):
            stack.enter_context(client.semaphore("pool", 101, lease=60).acquire())
        last = stack.enter_context(client.semaphore("pool", 101, lease=60, full_lease=True).acquire())
        first_page = desk.http.get(target(desk.http.get("/coordination"), "and 91 more"))
        second_page = desk.http.get(target(first_page, "Next page"))
        assert [words(page).count(" token ") for page in (first_page, second_page)] == [60, 41]
        question = words(desk.http.get(target(second_page, "Break lease")))
        assert f"Break the full lease on pool of the holder with token {last.token}" in question
        assert len(output(desk.url, tmp_path, "lock --json pool")["holders"]) == 101


def test_keys_look_different_and_values_can_be_read_whole(desk, tmp_path):
    keys = ["k a", "k  a", "k a ", "k\n", r"k\n"]
    with quorate.connect(desk.url, timeout=PATIENCE) as client:
        client.put_many(dict.fromkeys(keys, b"x" * 400 + b"<end>"))
    page = desk.http.get("/coordination?prefix=k")
    assert sorted(re.findall(r'<th scope="row" class="wrap">(k.*)</th>', page.text)) == sorted(
        ["k a", r"k \x20a", r"k a\x20", r"k\n", r"k\\n"]
    )
    assert words(desk.http.get(target(page, "Show all"))).count("<end>") == 1
    assert r"k a\x20" in output(desk.url, tmp_path, "range")
    desk.call(desk.Note.at("anna ", timeout=PATIENCE).write("text"))
    assert r"anna\x20" in Shell(desk.url).run("keys desk Note").output
    secret = b".quorate/app/desk/secret"
    assert "hidden" in words(desk.http.get("/coordination", params={"prefix": secret.decode(), "whole": secret.hex()}))
