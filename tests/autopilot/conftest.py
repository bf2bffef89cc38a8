import pytest

from autopilot.fleet import Fleet
from autopilot.processes import Processes


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    with Fleet(tmp_path, monkeypatch) as nodes:
        yield nodes


@pytest.fixture
def processes(tmp_path):
    with Processes(tmp_path) as nodes:
        yield nodes
