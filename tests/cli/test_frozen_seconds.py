"""``--frozen-seconds`` reaches each worker, also through a supervisor."""

import argparse

import pytest

import quorate.app as q
from quorate import InvalidArgument
from quorate.app.common.durations import FOREVER_SECONDS
from quorate.app.core.records.processes import FROZEN_SECONDS
from quorate.app.django.management.commands import quorate_worker
from quorate.cli.commands.app.run import run
from quorate.cli.commands.app.workers import apply_options, worker_command


def parse_for_quorate(words):
    return run.make_context("run", [*words, "shop:app"]).params


def parse_for_django(words):
    quorate_worker.Command().add_arguments(parser := argparse.ArgumentParser())
    return quorate_worker.parse_options(vars(parser.parse_args(words)))


@pytest.mark.parametrize("parse", [parse_for_quorate, parse_for_django])
@pytest.mark.parametrize(("text", "seconds"), [("", FROZEN_SECONDS), ("0", 0), ("2m", 120), ("inf", FOREVER_SECONDS)])
def test_worker_of_a_supervisor_gets_the_option(parse, text, seconds):
    def settings_of(words):
        options = parse([word for word in words if word.startswith("--frozen-seconds")])
        del options["up"], options["reload"], options["with_console"]
        return apply_options(**options)

    supervisor = settings_of([f"--frozen-seconds={text}"] if text else [])
    worker = settings_of(worker_command(supervisor.numbered(1))).create_worker(q.App("shop"))
    assert worker._options.frozen_seconds == seconds


@pytest.mark.parametrize("value", [-1, float("nan"), "60", None])
def test_invalid_argument_is_refused(value):
    with pytest.raises(InvalidArgument, match="invalid frozen_seconds="):
        q.App("shop").run(frozen_seconds=value)
