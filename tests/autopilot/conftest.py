import pytest

from autopilot.fleet import Fleet


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    with Fleet(tmp_path, monkeypatch) as nodes:
        yield nodes
