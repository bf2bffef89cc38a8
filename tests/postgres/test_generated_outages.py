"""Random calls on a real primary, whose synchronous standby pauses and takes over. Our checker judges the answers.

A seed fixes the calls and the faults, but not how the threads interleave. Each *outage* uses new keys, which bounds the
operations with unknown outcomes that the checker has to try. ``app_outages.py`` does the same to an outbox and to
transactional steps.
"""

import collections
import contextlib
import itertools
import random
from functools import partial

import pytest

from app.support.event_loop import in_event_loop
from postgres.app_outages import play_app_outages
from postgres.setups import connect, role_of, vanish
from postgres.standbys import patient_url
from quorate.errors import Compacted, NotHappened, QuorateError
from quorate.testing.history import NEVER, History
from quorate.testing.linearizability import Model, check
from recipes.waiting import ThreadCall

pytestmark = pytest.mark.usefixtures("long_leases")

CLIENTS = 4
STEPS = 16
STEP_SECONDS = 0.04
"""How long a call may run before the next step begins beside it."""
KINDS = ("read", "write", "delete", "create", "increment")


def apply(value, operation):
    """The model of a key. Its value is a number, or None."""
    match operation.kind:
        case "read":
            result = value
        case "write":
            result, value = None, operation.argument
        case "delete":
            result, value = value is not None, None
        case "create":
            result, value = value is None, value or operation.argument
        case "increment":
            result = value = (value or 0) + 1
    return operation.reply == NEVER or operation.result == result, value


KEY = Model(None, apply, is_read=lambda operation: operation.kind == "read" or operation.result is False)


def send(client, key, kind, argument, timeout):
    match kind:
        case "read":
            row = client.get(key, timeout=timeout)
            return None if row is None else int(row.value)
        case "write":
            client.put(key, b"%d" % argument, timeout=timeout)
            return None
        case "delete":
            return client.delete(key, timeout=timeout)
        case "create":
            return bool(client.compare_and_set(key, b"%d" % argument, 0, timeout=timeout))
        case "increment":
            return client.increment(key, timeout=timeout)


class Outage:
    """Clients that call while the standby is away, and an observer that reads and watches after each step."""

    def __init__(self, pair, url, rng, prefix, stack):
        self.pair, self.url, self.rng = pair, url, rng
        self.keys = [f"{prefix}a", f"{prefix}b"]
        self.history, self.threads = History(), []
        self.values = itertools.count(100, 100)
        options = ["", *rng.choices(["", "&statement_timeout=300ms"], k=CLIENTS - 1)]
        self.clients = [stack.enter_context(connect(url + option)) for option in options]
        for client in self.clients:
            client.put("ready", b"")
        self.observer = stack.enter_context(connect(url))
        self.watch = stack.enter_context(self.observer.watch(prefix, prefix=True))
        self.watched_revision = 0

    def record(self, client, key, kind, argument, timeout):
        token = self.history.invoke(id(client), key, kind, argument)
        try:
            self.history.ok(token, send(client, key, kind, argument, timeout))
        except NotHappened:
            self.history.failed(token)
        except QuorateError:
            self.history.unknown(token)

    def start(self, work):
        self.threads.append(thread := ThreadCall(work))
        thread.join(STEP_SECONDS)

    def call(self):
        client, key, kind, timeout = map(self.rng.choice, (self.clients, self.keys, KINDS, (0.2, 5)))
        self.start(partial(self.record, client, key, kind, next(self.values), timeout))

    def cancel(self):
        cause = self.rng.choice(["pg_cancel_backend", "pg_terminate_backend"])
        is_waiting = f"wait_event = 'SyncRep' AND usename = '{role_of(self.url)}'"
        self.pair.primary.sql(f"SELECT {cause}(pid) FROM pg_stat_activity WHERE {is_waiting}")

    def close(self):
        if len(self.clients) > 1:
            client = self.clients.pop(self.rng.randrange(len(self.clients)))
            self.start(self.rng.choice([client.close, partial(vanish, client)]))

    def observe(self):
        """Read all keys. This must work without the standby."""
        for key in self.keys:
            token = self.history.invoke("observer", key, "read")
            self.history.ok(token, send(self.observer, key, "read", None, None))

    def follow_watch(self):
        with contextlib.suppress(Compacted):
            while event := self.watch.next(0.05):
                assert event.revision >= self.watched_revision
                self.watched_revision = event.revision

    def play(self, ending):
        primary, standby = self.pair.primary, self.pair.standby
        for _ in range(STEPS // 2):
            self.call()
        standby.pause()
        try:
            steps = self.rng.choices([self.call, self.cancel, self.close], [6, 2, 1], k=STEPS)
            for step in [*steps, self.cancel, self.call, self.close]:
                step()
                self.observe()
            self.follow_watch()
            if ending == "crash":
                primary.kill()
                primary.restart()
                self.observe()
            elif ending == "promotion":
                standby.kill()  # it loses the log that waits in its socket
                self.pair.fail_over()
        finally:
            standby.resume()
        self.observe()
        for thread in self.threads:
            thread.result()
        self.observe()
        if ending == "promotion":
            kept = int(self.pair.primary.sql(f"SELECT former_end FROM {role_of(self.url)}.quorate_kv_head"))
            assert self.watched_revision <= kept, "a watch has reported a change that the failover lost"


def play_outages(pair, seed, endings):
    rng, url, answers = random.Random(seed), patient_url(pair), collections.Counter()
    for number, ending in enumerate(endings):
        with contextlib.ExitStack() as stack:
            outage = Outage(pair, url, rng, f"{number}/", stack)
            outage.play(ending)
        verdict = check(outage.history, KEY)
        assert verdict, f"outage {number}, which ended by a {ending}: {verdict.explain()}"
        answers.update(operation.kind for operation in outage.history if operation.reply != NEVER)
    assert answers.keys() > {"read"}, "no write was answered"


def test_answers_are_linearizable_across_a_pause_and_a_promotion(synchronous):
    play_outages(synchronous, 0, ["return", "promotion"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 21))
def test_answers_are_linearizable_across_many_outages(synchronous, seed):
    play_outages(synchronous, seed, [*random.Random(seed).choices(["return", "crash", "promotion"], k=4), "promotion"])


@in_event_loop
async def test_rows_and_steps_take_effect_once_across_a_promotion(synchronous, url):
    await play_app_outages(synchronous, url, 0, ["promotion"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 21))
@in_event_loop
async def test_rows_and_steps_take_effect_once_across_many_outages(synchronous, url, seed):
    endings = random.Random(seed).choices(["return", "crash", "promotion"], k=2)
    await play_app_outages(synchronous, url, seed, [*endings, "promotion"])
