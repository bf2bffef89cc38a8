"""Commands that write a file treat its name, rivals and signals alike."""

import os
import resource
import signal
import subprocess
from pathlib import Path

import pytest

import quorate
from app.conftest import address, cluster, url
from cli.running import QUORATE, invoke
from postgres.ledger import deposit

__all__ = ["address", "cluster", "url"]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    """The directory of a stopped node, and a secret."""
    folder = tmp_path_factory.mktemp("inputs")
    with quorate.Node("a", data_dir=folder / "a") as node:
        for key in "ab":  # the second write records that the first is committed
            node.client().put(key, b"value", timeout=60)
    invoke("secret", "new", "key", cwd=folder)
    return str(folder / "a"), str(folder / "key")


@pytest.fixture(params=["export", "running", "stopped", "secret", "grant"])
def write(request, url, inputs, tmp_path):
    if request.param == "export":
        deposit(url, None)
    words = {
        "export": ["app", "export", "--timeout=60", "ledger"],
        "running": ["snapshot", "save", "--timeout=60"],
        "stopped": ["snapshot", "save", inputs[0]],
        "secret": ["secret", "new"],
        "grant": ["secret", "grant", "billing", "--operator", "--secret", inputs[1], "-o"],
    }[request.param]
    return lambda name: invoke(*words, name, cwd=tmp_path, QUORATE_URL=url)


def before_the_last_sync(monkeypatch, action):
    """Run an action when the file is written, and does not have its name yet."""
    fchmod = os.fchmod
    monkeypatch.setattr(os, "fchmod", lambda *arguments: (action(), fchmod(*arguments)))


def test_file_is_private_and_never_replaces_another(write, tmp_path, monkeypatch):
    refused = write("-")
    assert (refused.exit_code, "standard output" in refused.output) == (2, True)
    assert write("file").exit_code == 0
    assert [(path.name, path.stat().st_mode & 0o777) for path in tmp_path.iterdir()] == [("file", 0o600)]
    existing = write("file")
    before_the_last_sync(monkeypatch, lambda: Path("late").write_text("rival"))
    late = write("late")
    assert (late.exit_code, "exists" in late.output) == (existing.exit_code, True)
    assert (tmp_path / "late").read_text() == "rival"
    assert sorted(os.listdir(tmp_path)) == ["file", "late"]


def test_signal_leaves_nothing(write, tmp_path, monkeypatch):
    for number in (signal.SIGTERM, signal.SIGHUP):
        previous = signal.signal(number, signal.SIG_DFL)
        with monkeypatch.context() as patch:
            before_the_last_sync(patch, lambda number=number: signal.raise_signal(number))
            result = write("file")
        signal.signal(number, previous)
        assert (result.exit_code, os.listdir(tmp_path)) == (128 + number, [])


def test_gzip_header_has_the_final_name(url, tmp_path):
    deposit(url, None)
    invoke("app", "export", "ledger", "state.jsonl.gz", "--timeout=60", cwd=tmp_path, QUORATE_URL=url)
    assert (tmp_path / "state.jsonl.gz").read_bytes()[10:].startswith(b"state.jsonl\0")


def test_secret_that_cannot_grow_stays_readable(tmp_path):
    invoke("secret", "new", "key", cwd=tmp_path)
    before = (tmp_path / "key").read_bytes()
    result = subprocess.run(
        [*QUORATE, "secret", "new", "key", "--add"], cwd=tmp_path, capture_output=True, text=True, check=False,
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1"},
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (len(before) + 20,) * 2),
    )  # fmt: skip
    assert "cannot write key" in result.stderr
    assert (tmp_path / "key").read_bytes() == before


@pytest.mark.parametrize("words", ["--history -", "--picture -", "--check history --picture ./history"])
def test_torture_refuses_a_dash_and_keeps_its_history(tmp_path, words):
    (tmp_path / "history").write_text("events")
    result = invoke("torture", *words.split(), cwd=tmp_path)
    assert result.exit_code == 2
    assert "standard output" in result.output or "would replace" in result.output
    assert [path.read_text() for path in tmp_path.iterdir()] == ["events"]
