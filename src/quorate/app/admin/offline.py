"""What operators can read while no worker runs: the app's workflows and tasks."""

from __future__ import annotations

from quorate.app.admin.connection import Admin
from quorate.app.tasks.programs import Programs, read_workflows_and_tasks

__all__ = ["known_programs"]


async def known_programs(admin: Admin) -> Programs:
    """Return the workflows and tasks of the running workers and of earlier ones, with the queue of each task."""
    return await read_workflows_and_tasks(admin.client, admin.table)
