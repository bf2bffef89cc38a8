"""A project that initializes Sentry in its settings, with the default integrations, gets a task's last failure."""

import json

import pytest

from app.support.django_project import PATIENCE, TWO_SETTINGS, new_project
from polling import until

SETTINGS = """
import json
import sentry_sdk
import quorate.app as q
from sentry_sdk.integrations.logging import LoggingIntegration

class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            with (BASE_DIR / "events").open("a") as file:
                print(json.dumps(event), file=file)

sentry_sdk.init("http://key@localhost/1", transport=Transport, integrations=INTEGRATIONS)
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 60}
TASKS["default"] |= {
    "QUEUES": ["default", "children", "hasty"],
    "OPTIONS": {
        "retry": q.Retry(attempts=2, pause=0), "queues": {"children": {"process": True}, "hasty": {"timeout": 0.05}},
    },
}
"""
TASK = """

@task(takes_context=True)
def charge(context):
    import sentry_sdk

    sentry_sdk.set_user({"id": f"user {context.attempt}"})
    raise ConnectionError("the bank is closed")


@task
async def break_down(how):
    import asyncio, os
    import quorate.app as q

    if how == "exit":
        os._exit(3)
    if how == "wait":
        await asyncio.Event().wait()
    if how != "return":
        raise {"give up": q.GiveUp("no"), "raise": OSError(), "shared": SHARED_ERROR}[how]
    return object()


SHARED_ERROR = LookupError()
"""
OTHER_FAILURES = [
    ("default", "raise"), ("default", "give up"), ("default", "return"), ("default", "shared"), ("default", "shared"),
    ("hasty", "wait"), ("children", "give up"), ("children", "exit"),
]  # fmt: skip


@pytest.mark.parametrize("integrations", ["[]", "[LoggingIntegration(event_level=40)]"])
def test_task_that_fails_for_good_is_one_event_from_a_thread_and_from_a_child(integrations):
    calls = [f"charge.using(queue_name={queue!r}).enqueue()" for queue in ("default", "children")]
    calls += [f"break_down.using(queue_name={queue!r}).enqueue({how!r})" for queue, how in OTHER_FAILURES]
    with new_project() as project:
        project.configure(TWO_SETTINGS + SETTINGS.replace("INTEGRATIONS", integrations))
        with (project.folder / "shop/tasks.py").open("a", encoding="utf-8") as file:
            file.write(TASK)
        project.manage("migrate")
        with project.worker(), project.shell() as shell:
            ids = []
            for call in calls:
                ids.append(shell(f"(result := {call}).id").strip("'"))
                until(lambda: shell("result.refresh() or str(result.status)") == "'FAILED'", PATIENCE)
        events = list(map(json.loads, (project.folder / "events").read_text("utf-8").splitlines()))
    assert [event["extra"]["run_id"] for event in events] == ids
    for event in events[:2]:
        assert (event["tags"]["task"], event["user"]["id"]) == ("shop.tasks.charge", "user 2")
        assert event["exception"]["values"][-1]["type"] == "ConnectionError"
        assert 'raise ConnectionError(\\"the bank is closed\\")' in json.dumps(event["exception"])
