"""Searches all that a running app shows for the words that were planted in the hidden places of its values."""

import contextlib
import json
import logging

import pytest
from fastapi import FastAPI
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry, generate_latest

import quorate.app as q
from app.support.apps import hidden_app
from app.support.apps.hidden_app import app, cases, components, errors, schedules, workflows
from app.support.hidden_values import VISIBLE, WORD, leaks
from app.support.web import serve
from console.test_pages import visit
from polling import until
from quorate.app.http import router
from quorate.app.sync import SyncRunning
from quorate.app.values.hidden import MASK

TARGET = f"{hidden_app.__name__}:app"
exporter, provider, registry = InMemorySpanExporter(), TracerProvider(), CollectorRegistry()
provider.add_span_processor(SimpleSpanProcessor(exporter))
app.enable_tracing(provider)
app.enable_metrics(registry)


@pytest.fixture
def running(url, impatient):
    with SyncRunning(lambda: app.run(url, name="w1")) as running:
        yield running


async def use_app():
    for (_, value), component, workflow, error in zip(cases, components, workflows, errors, strict=True):
        await component.at("a", timeout=60).forward()
        for id in "completed", "failed":
            await (run := workflow.at(id, timeout=60)).start(value)
            await run.signal(workflow.arrived, value)
        await workflow.at("completed").result(timeout=60)
        with pytest.raises(error):
            await run.result(timeout=60)


async def responses():
    async def authorize(request, call):
        if number := request.query_params.get("refuse"):
            raise errors[int(number)](cases[int(number)][1])
        return q.Allow("anna")

    api = FastAPI()
    methods = [method for one in components for method in (one.show, one.untyped, one.watch, one.keep)]
    api.include_router(
        router(app, expose=[*methods, *workflows, *(one.progress for one in workflows)], authorize=authorize)
    )
    texts = {}
    async with serve(api, "") as web:
        for number in range(len(cases)):
            for path in "show", "show?is_locked=true", f"show?refuse={number}", "untyped", "watch":
                texts[path, number] = (await web.get(f"/Safe{number}/a/{path}")).text
            for path in "completed/result", "failed/result", "completed/outputs/progress":
                texts[path, number] = (await web.get(f"/Trip{number}/{path}")).text
        for fields in f'"{WORD}", ', f'"{WORD}", "name": 1}}', f'"{MASK}", "name": "a", "note": "b"}}':
            body = f'{{"given": {{"password": {fields}}}'
            refusal = await web.post("/Safe0/a/keep", content=body, headers={"Content-Type": "application/json"})
            assert (refusal.status_code, leaks(refusal.text)) == (422, [])
    return texts


def test_nothing_hidden_is_in_a_response_a_command_a_page_a_log_a_metric_or_a_span(url, shell, running, caplog):
    caplog.set_level(logging.DEBUG, "quorate")
    running.call(use_app())
    shown = running.call(responses())
    until(lambda: [row["state"] for row in shell.json("messages vault")["messages"]] == ["set aside"] * len(cases))
    with visit(url) as console:
        for number in range(len(cases)):
            until(lambda: shell.run(f"find vault Safe{number} everything", code=None).exit_code == 0)  # noqa: B023
            for command in (
                "state get vault Safe{} a", "state get vault Safe{} a --map=items", "find vault Safe{} everything",
                "messages vault Safe{}", "runs show vault Trip{} completed", "runs show vault Trip{} failed",
            ):  # fmt: skip
                shown[command, number] = shell.run(f"{command.format(number)} --json").output
            for page in "component?component=Safe{}&key=61", "runs?workflow=Trip{}&id=completed":
                shown[page, number] = console.get(f"/{page.format(number)}&app=vault").text
        shown["text"] = shell.run("runs show vault Trip0 failed").output
        others = [console.get(page).text for page in ("/app?app=vault", "/runs?app=vault&workflow=Trip0")]
    others += [shell.run(command).output for command in ("status vault --json", "runs list vault Trip0 --json")]
    others += [caplog.text, generate_latest(registry), *(span.to_json() for span in exporter.get_finished_spans())]

    assert [place for place, text in shown.items() if leaks(text)] == []
    assert [place for place, text in shown.items() if VISIBLE not in text] == []
    assert list(filter(leaks, others)) == []
    assert "Locked0" in caplog.text
    assert exporter.get_finished_spans()
    assert WORD in shell.run("state get vault Safe0 a --reveal").stdout


def test_task_keeps_its_values_hidden_whatever_their_types(shell, running):
    running.call(hidden_app.Parent.at("a", timeout=60).execute(None))
    shown = {run: shell.run(f"runs show vault {run} --json").output for run in ("Parent a", "untyped child")}
    for task, value in hidden_app.tasks:
        name = task.workflow.__name__
        running.call(task.at("started", timeout=60).start("answer", value))
        task.at("enqueued", timeout=60).enqueue("refuse", value)
        running.call(schedules.set(name, q.Cron("@yearly"), task, "answer", value))
        for id in "started", "enqueued", running.call(schedules.trigger(name)):
            with contextlib.suppress(hidden_app.Refused, *errors):
                assert running.call(task.at(id).result(timeout=60, missing="wait"))
            shown[name, id] = shell.run(f"runs show vault {name} --json", id).output
    assert [place for place, text in shown.items() if leaks(text) or VISIBLE not in text] == []


def test_call_masks_results_and_errors(shell, running):
    for number in range(len(cases)):
        for method in "show", "untyped", "watch", "show true":
            output = shell.run(f"call {TARGET} Safe{number} a {method}", code=None).output
            assert (VISIBLE in output, leaks(output)) == (True, []), output


def test_state_that_is_read_and_set_again_keeps_its_hidden_parts(shell, running):
    running.call(components[0].at("a", timeout=60).keep(cases[0][1]))
    before = shell.run("state get vault Safe0 a").stdout
    assert json.loads(before) == {"name": VISIBLE, "password": MASK, "note": MASK}
    shell.run("state set vault Safe0 a", before.replace(VISIBLE, "ben"), "--if-value", before)
    assert shell.json("state get vault Safe0 a --reveal")["value"] == {"name": "ben", "password": WORD, "note": WORD}
    assert not leaks(shell.run("state get vault Safe0 a").stdout)
    assert "nothing was written" in shell.run("state set vault Safe0 b", before, code=None).stderr


def test_records_of_runs_and_schedules_show_no_hidden_part_as_bytes(url, shell, running):
    async def start():
        await schedules.set("nightly", q.Cron("@yearly"), workflows[0], cases[0][1])
        long_input = hidden_app.User(name=VISIBLE * 2000)  # so that the journal has rows
        await (run := workflows[0].at("a", timeout=60)).start(long_input)
        await run.signal(workflows[0].unread, cases[0][1])

    running.call(start())
    keys = ["schedules nightly", *(f"Trip0 a --map={name}" for name in ("journal", "outputs", "signals"))]
    commands = [f"state get vault {key}" for key in keys]
    for command in commands:
        until(lambda: leaks(shell.run(f"{command} --reveal", code=None).output))  # noqa: B023
    until(lambda: shell.run("find vault schedules by_name", code=None).exit_code == 0)
    commands.append("find vault schedules by_name --json")
    shown = {command: shell.run(command).output for command in commands}
    with visit(url) as console:
        for page in "Trip0&key=61", f"schedules&key={b'nightly'.hex()}":
            shown[page] = console.get(f"/component?app=vault&component={page}").text
    assert [place for place, text in shown.items() if leaks(text)] == []
    refusal = shell.run("state set vault schedules nightly", shown[commands[0]], code=None)
    assert "nothing was written" in refusal.stderr


def test_status_of_a_schedule_has_its_input_but_does_not_print_it(running):
    running.call(schedules.set("nightly", q.Cron("@yearly"), workflows[0], cases[0][1]))
    status = running.call(schedules.get("nightly"))
    assert (status.input["password"], leaks(status)) == (WORD, [])


def test_call_reveals_on_request(shell, running):
    user = {"name": VISIBLE, "password": WORD, "note": WORD}
    assert shell.json(f"call {TARGET} Safe0 a show --reveal")["result"] == user
    assert shell.json(f"call {TARGET} Safe0 a untyped --reveal")["result"] == {"user": user, "token": WORD}


def test_masked_output_is_announced_and_refused_as_input(shell, running):
    for command in f"call {TARGET} Safe0 a show", "state get vault Safe0 a":
        running.call(components[0].at("a", timeout=60).keep(cases[0][1]))
        masked, revealed = shell.run(command), shell.run(f"{command} --reveal")
        assert (masked.stderr.count("masked or left out"), "masked" in revealed.stderr) == (1, False)
        refusal = shell.run(f"call {TARGET} Safe0 a keep -", input=masked.stdout, code=2)
        assert "in place of a secret" in refusal.stderr
        shell.run(f"call {TARGET} Safe0 a keep -", input=revealed.stdout)
    assert "kept the stored secrets of password, note" in shell.run("state set vault Safe0 a", masked.stdout).stdout
