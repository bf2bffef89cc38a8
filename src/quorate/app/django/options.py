"""Checks the ``OPTIONS`` of a backend, and works out those of each queue."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

import quorate.app as q
from quorate.app.common.durations import Duration, to_seconds
from quorate.app.core.records.slots import BEHIND_SECONDS
from quorate.app.tasks.children.pool import GRACE_SECONDS
from quorate.app.workflows.definition import RUN_RETENTION, parse_retentions
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["QUEUE_PATTERN", "BackendOptions", "QueueOptions", "parse_options"]

QUEUE_PATTERN: Final = r"[A-Za-z0-9_-]{1,32}"


class QueueOptions(NamedTuple):
    """The options that can differ between queues, with their defaults."""

    concurrency: int | None = 16
    retry: q.Retry = q.Retry(attempts=1)
    timeout: Duration = 600.0
    retention: Duration = RUN_RETENTION
    failed_retention: Duration | None = None
    min_retention: Duration | None = None
    process: bool = False
    grace: float = GRACE_SECONDS
    keep_late: bool = False
    behind: Duration = BEHIND_SECONDS


class BackendOptions(NamedTuple):
    """The options of the whole backend, with their defaults. ``queues`` has every queue."""

    queues: Mapping[str, QueueOptions]
    name: str = "django"
    database: str = "default"
    modules: Collection[str] = ()
    exclude: Collection[str] = ()


def parse_options(given: Mapping[str, Any], queues: Collection[Any]) -> BackendOptions:
    """Return the options of a backend with these ``QUEUES``. Raises ConfigError."""
    _check_names(given, (*BackendOptions._fields, *QueueOptions._fields))
    for option in ("modules", "exclude"):
        names = given.get(option, ())
        if not isinstance(names, (list, tuple)) or not all(type(name) is str for name in names):
            raise ConfigError(f'invalid {option}={names!r}: expected a list, such as ["shop.mail"]')
    queues, by_queue = sorted(queues, key=str) or ["default"], given.get("queues", {})
    for queue in queues:
        if not (isinstance(queue, str) and re.fullmatch(QUEUE_PATTERN, queue)):
            raise ConfigError(f"invalid queue {queue!r}: use 1 to 32 letters, digits, '-' and '_'")
    if not (isinstance(by_queue, Mapping) and all(isinstance(own, Mapping) for own in by_queue.values())):
        raise ConfigError(f'invalid queues={by_queue!r}: expected options by queue, as in {{"pdf": {{"retry": 3}}}}')
    if unknown := by_queue.keys() - set(queues):
        raise ConfigError(f'unknown queue {min(unknown, key=str)!r} in OPTIONS["queues"]: add it to QUEUES')
    shared = {name: value for name, value in given.items() if name in QueueOptions._fields}
    _parse_queue(shared, {})
    parsed = {}
    for queue in queues:
        try:
            parsed[queue] = _parse_queue(shared, by_queue.get(queue, {}))
        except ConfigError as error:
            raise ConfigError(f'in OPTIONS["queues"]["{queue}"]: {error}') from None
    if "grace" in shared and not any(options.process for options in parsed.values()):
        raise _grace_without_process()
    return BackendOptions(parsed, **{name: given[name] for name in given.keys() - shared.keys() - {"queues"}})


def _parse_queue(shared: Mapping[str, Any], own: Mapping[str, Any]) -> QueueOptions:
    _check_names(own, QueueOptions._fields)
    options = QueueOptions(**{**shared, **own})
    if not options.timeout:
        raise ConfigError(f'invalid timeout={options.timeout!r}: expected seconds, or float("inf") for no limit')
    if type(options.process) is not bool:
        raise ConfigError(f"invalid process={options.process!r}: expected True or False")
    if "grace" in own and not options.process:
        raise _grace_without_process()
    if options.retry is None:  # it could mean either
        raise ConfigError("invalid retry=None: write 1 for no retries, or q.Retry(attempts=None) to retry forever")
    try:
        retry: Any = options.retry
        retry = retry if isinstance(retry, q.Retry) else q.Retry(attempts=retry)
        q.step(timeout=options.timeout, concurrency=options.concurrency, keep_late=options.keep_late)  # checks these
        parse_retentions(options.retention, options.failed_retention, options.min_retention)
        to_seconds(options.behind, "behind", may_be_infinite=True)
        return options._replace(retry=retry, grace=to_seconds(options.grace, "grace"))
    except InvalidArgument as error:
        raise ConfigError(str(error)) from None


def _check_names(options: Mapping[str, Any], known: Collection[str]) -> None:
    if unknown := options.keys() - set(known):
        raise ConfigError(f"unknown option {min(unknown, key=str)!r}: expected one of {', '.join(sorted(known))}")


def _grace_without_process() -> ConfigError:
    return ConfigError('grace applies only to a child process: add "process": True, or remove it')
