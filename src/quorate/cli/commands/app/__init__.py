"""``quorate app``: run the workers of a :mod:`quorate.app` and manage them.

This file only assembles the group. The subcommands import the framework when they run, because it is optional.
"""

from __future__ import annotations

import importlib

import click

from quorate.cli.commands.app import call, erase, find, jobs, limits, queues, run, runs, schedules, schema
from quorate.cli.commands.app.placement import PLACEMENT_COMMANDS
from quorate.cli.commands.app.state import STATE_COMMANDS
from quorate.cli.commands.app.transfer import TRANSFER_COMMANDS
from quorate.errors import ConfigError

__all__ = ["app"]


@click.group(
    commands=[
        run.run,
        call.call,
        jobs.jobs,
        schedules.schedules,
        runs.runs,
        queues.queues,
        limits.limits,
        *PLACEMENT_COMMANDS,
        *STATE_COMMANDS,
        find.find,
        schema.schema,
        erase.erase,
        *TRANSFER_COMMANDS,
    ]
)
def app() -> None:
    """Run and manage the workers of an app.

    APP is the name of a quorate.app.App.
    """
    try:
        importlib.import_module("quorate.app")
    except ImportError as error:
        missing = error.__cause__ if isinstance(error.__cause__, ImportError) else error
        raise ConfigError(f"quorate app needs {missing.name}: pip install msgspec cronsim") from None
