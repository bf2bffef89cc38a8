"""A wait for a `SimpleQueue` ends, however short it is. Threads that renew leases and look after members rely on it."""

import queue
import re
import threading
from pathlib import Path

import pytest

from quorate.engine.queues import get_within

SOURCE = Path(__file__).parents[2] / "src/quorate"


@pytest.mark.parametrize("seconds", [-1, 0, 1e-9, 1e-6])
def test_wait_ends_although_its_time_is_up_at_once(seconds):
    items, taken = queue.SimpleQueue(), []

    def alternate():
        for number in range(500):
            with pytest.raises(queue.Empty):
                get_within(items, seconds)
            items.put(number)
            taken.append(get_within(items, seconds))

    thread = threading.Thread(target=alternate, daemon=True)
    thread.start()
    thread.join(60)
    assert taken == list(range(500))


def test_no_other_module_waits_for_a_simple_queue_with_a_timeout():
    texts = {path.relative_to(SOURCE).as_posix(): path.read_text("utf-8") for path in SOURCE.rglob("*.py")}
    waiters = [name for name, text in texts.items() if "SimpleQueue" in text and re.search(r"\.get\(timeout=", text)]
    assert waiters == ["engine/queues.py"]
