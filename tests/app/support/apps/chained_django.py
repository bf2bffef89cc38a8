"""Tasks of Django that make one request to their backend when they are released; see chained_app.py."""

from django.tasks import base
from patient_app import block, note, wait


@base.task(queue_name="mail")
def follow_up(name):
    note("effect", name)


def ask(name):
    earlier = follow_up.enqueue(name) if name.endswith("refresh") else None
    while earlier is not None and not earlier.is_finished:
        earlier.refresh()
    block(name)
    if earlier is None:
        follow_up.enqueue(name)
    else:
        earlier.refresh()
    note("answered", name)


@base.task
async def ask_on_loop(name):
    await follow_up.aenqueue(await wait(name))
    note("answered", name)


@base.task
def ask_in_thread(name):
    ask(name)


@base.task(queue_name="children")
def ask_in_child(name):
    ask(name)
