"""The default timeout leaves time for the replacement of a dead worker."""

import inspect

import pytest

from app.support.apps import replaced_app
from app.support.apps.replaced_app import Counter, Double, app
from app.support.replacement import check_default_timeouts_outlive
from quorate.app.common.durations import DefaultTimeout
from quorate.app.http import router
from quorate.app.placement.watcher import TableWatcher
from quorate.errors import Indeterminate, Unreachable


def test_signatures_show_plain_numbers():
    defaults = [
        inspect.signature(function).parameters["timeout"].default for function in (Counter.at, Double.at, router)
    ]
    assert defaults == [5.0, 5.0, 15.0]
    assert repr(defaults) == "[5.0, 5.0, 15.0]"


@pytest.mark.slow
def test_default_timeout_outlives_the_replacement_of_a_silent_worker(url, start_workers):
    check_default_timeouts_outlive("pause", url, start_workers)


@pytest.mark.slow
def test_default_timeout_ends_if_the_owner_is_not_replaced(url, start_workers, monkeypatch):
    monkeypatch.setattr(TableWatcher, "replacement_seconds", 0.5)
    (worker,) = start_workers("first", program=replaced_app.__file__, ttl=40.0)
    with app.connect_sync(url) as running:
        assert running.call(Counter.at("anna", timeout=60).add()) == 1
        worker.pause()
        with pytest.raises((Unreachable, Indeterminate)):
            running.call(Counter.at("anna", timeout=2).add())  # the worker now counts as silent
        with pytest.raises((Unreachable, Indeterminate)):
            running.call(Counter.at("anna", timeout=DefaultTimeout(0.3)).add())
        assert app.running.watcher.table.workers.keys() == {"first"}
