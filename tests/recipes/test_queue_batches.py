"""The error of a queue's ``put_many`` says whether items were put."""

import pytest

import quorate
from quorate import Indeterminate, NoQuorum
from quorate.recipes import names, work_queue


@pytest.mark.parametrize(("steps", "expected"), [(0, NoQuorum), (1, Indeterminate)])
def test_put_many_raises_not_happened_only_if_it_put_nothing(monkeypatch, steps, expected):
    write, allowed = names.Name.write, iter(range(steps))

    def lose_the_leader(*arguments):
        if next(allowed, None) is None:
            raise NoQuorum("no leader")
        return write(*arguments)

    with quorate.local() as client:
        jobs = client.queue("jobs")
        jobs.put(b"first")
        monkeypatch.setattr(names.Name, "write", lose_the_leader)
        with pytest.raises(expected, match="no leader") as caught:
            jobs.put_many([b""] * 2 * work_queue.CHUNK_ITEMS)
        ids = [outcome for outcome in caught.value.outcomes if isinstance(outcome, str)]
        assert len(ids) == jobs.size() - 1 == steps * work_queue.CHUNK_ITEMS
