"""The tasks of patient_app.py for Django."""

from django.tasks import base
from patient_app import block, wait


@base.task
async def on_loop(name):
    return await wait(name)


@base.task
def in_thread(name):
    return block(name)


@base.task(queue_name="children")
def in_child(name):
    return block(name)
