import pytest

from autopilot.fleet import PATIENCE, Fleet
from autopilot.processes import Processes


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    with Fleet(tmp_path, monkeypatch) as nodes:
        yield nodes


@pytest.fixture
def processes(tmp_path, monkeypatch):
    # A node that runs must not pass for a silent one, however busy the machine is.
    monkeypatch.setattr("quorate.cli.data.survey.GREETING_SECONDS", PATIENCE)
    with Processes(tmp_path) as nodes:
        yield nodes
