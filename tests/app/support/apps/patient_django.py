"""The tasks of patient_app.py for Django."""

from patient_app import block, wait

from quorate.app.django.task_api import base


@base.task
async def on_loop(name):
    return await wait(name)


@base.task
def in_thread(name):
    return block(name)


@base.task(queue_name="children")
def in_child(name):
    return block(name)
