"""Watches of Consul are blocking queries, each with its own thread; see `blocking.py`.

They report the latest state, and may skip states in between (consul#4519).
"""

from __future__ import annotations

import json
import time
from typing import Final, final

from quorate._process.inherited import DaemonThread
from quorate.backends.consul.blocking import BlockingQuery
from quorate.backends.consul.changes import AnswerComparer
from quorate.backends.consul.names import path_of, request_of, rows_of
from quorate.backends.consul.wire import Agents, Answer
from quorate.backends.service import Feed
from quorate.engine.slot import Slot
from quorate.errors import Indeterminate, NoQuorum, QuorateError

__all__ = ["ConsulWatch"]

WATCH_SECONDS: Final = 60
"""The timeout of a blocking query."""
PAUSE_SECONDS: Final = 0.1
"""Seconds between attempts while no agent answers."""
LARGE_ANSWER_BYTES: Final = 128 << 10
"""The answer size at or above which a watch sleeps before its next query.

Each answer contains the whole range, so a burst of changes would otherwise keep the servers and this thread busy.
"""
BYTES_PER_SECOND: Final = 2 << 20
"""The download rate that the sleep after a large answer aims to stay below."""
REST_FACTOR: Final = 4.0
"""The minimum sleep after a large answer, as a multiple of the processor time that the answer took."""
REST_SECONDS_MAX: Final = 2.0
"""The maximum sleep after a large answer. It takes precedence over the two values above."""


@final
class ConsulWatch:
    """Repeats blocking queries for a range. Consul answers when something has changed."""

    def __init__(self, agents: Agents, siblings: set[ConsulWatch], start: bytes, end: bytes, feed: Feed) -> None:
        self._agents = agents
        self._siblings = siblings  # the watches of its session
        self._start = start
        self._end = end
        self._feed = feed
        self._alive = Slot(True)  # taken by the call that ends it
        self._query = BlockingQuery(agents)
        self._comparer = AnswerComparer(start, end)
        siblings.add(self)

    def begin(self) -> None:
        DaemonThread(self._follow, "quorate-consul-watch").start()

    def _follow(self) -> None:
        name, query = request_of(self._start, self._end)
        reported = 0  # the index of the state that the feed has
        index = 0  # 0 does not block
        while self._alive:
            is_strict = self._agents.is_strict
            timeout_at = time.monotonic() + WATCH_SECONDS
            began = time.thread_time()
            try:
                answer = self._query.ask(path_of(name, query, is_strict), index, WATCH_SECONDS, raw=True)
            except NoQuorum, Indeterminate:
                index = 0
                time.sleep(PAUSE_SECONDS)
                continue
            except QuorateError as error:
                if is_strict or not self._agents.learn_strictness(error):
                    self.end(error)
                continue
            if self._alive and answer.revision != reported:
                self._report(answer)
            # A restored snapshot ends the query early, with the old state. A query for that index would then block,
            # although the restored state has a lower one.
            is_cut_short = answer.revision == index and time.monotonic() < timeout_at
            reported = answer.revision
            index = 0 if is_cut_short else reported
            if self._alive and answer.size >= LARGE_ANSWER_BYTES:
                rest = max(REST_FACTOR * (time.thread_time() - began), answer.size / BYTES_PER_SECOND)
                time.sleep(min(rest, REST_SECONDS_MAX))
        self._query.close()

    def _report(self, answer: Answer) -> None:
        text = answer.body if isinstance(answer.body, bytes) else b""
        changes = self._comparer.compare(text if answer.size >= LARGE_ANSWER_BYTES else b"", answer.revision)
        if changes is not None:
            self._feed.changed(changes, answer.revision)
        else:
            items = json.loads(text) if text else answer.body
            self._feed.reset(rows_of(items or (), self._start, self._end), answer.revision, answer.revision)

    def interrupt(self) -> None:
        """Repeat the query, possibly with another agent."""
        self._query.interrupt()

    def stop(self) -> None:
        """End the watch on request of its caller."""
        if self._alive.take():
            self._siblings.discard(self)
            self._query.interrupt()

    def end(self, refusal: QuorateError | None = None) -> None:
        """End the watch after an error, and report it to the feed."""
        if self._alive:
            self.stop()
            self._feed.ended(refusal)
