"""Commands read JSON by the same rules, and `replay` takes a journal however a shell has saved it."""

import asyncio
import dataclasses
from decimal import Decimal
from pathlib import Path

import pytest

import quorate.app as q
from polling import until
from quorate import InvalidArgument
from quorate.app.sync import SyncRunning
from quorate.testing import replay

app = q.App("till")
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"]


@dataclasses.dataclass
class Payment:
    amount: Decimal
    note: str = ""


@app.workflow(slots=1)
class Pay(q.Workflow[None, str]):
    paid = q.Signal(Payment)

    async def run(self, input: None) -> str:
        return repr(await self.paid.wait())


@app.sharded(slots=1)
class Cell(q.Component[str]):
    @q.read
    async def show(self, name: str, payment: Payment) -> str:
        return f"{name} {payment.amount}"


@pytest.fixture
def result(url):
    """Starts the run ``a``, and returns a function that waits for its result."""
    with SyncRunning(lambda: app.run(url, name="w1")) as running:
        running.call(Pay.at("a", timeout=60).start(None))
        yield lambda: running.call(Pay.at("a").result(timeout=60))


@pytest.mark.parametrize("source", ["word", "input", "utf-8-sig", "utf-16"])
def test_signal_keeps_its_digits_from_any_source(shell, result, tmp_path, source):
    text, file = '{"amount": 12.50, "note": "grüß"}', tmp_path / "pay.json"
    file.write_text(text, encoding=source if source in ENCODINGS else "utf-8")
    shell.run("runs signal till Pay a paid", {"word": text, "input": "-"}.get(source, f"@{file}"), input=text)
    assert result() == repr(Payment(Decimal("12.50"), "grüß"))


def test_signal_that_would_change_is_refused(shell, result, tmp_path):
    (tmp_path / "text").write_text("anna", encoding="utf-8")
    for word, advice in {
        '{"amount": 1, "noet": "x"}': "unknown field paid.noet",
        '{"amount": 1, "amount": 2}': "occurs twice",
        '{"amount": 1, "note": 10115}': "paid.note: Expected `str`, got `int`; in JSON, text needs double quotes",
        f"@{tmp_path}/missing": "missing: No such file",
        f"@{tmp_path}/text": "text: invalid JSON",
    }.items():
        assert advice in shell.run("runs signal till Pay a paid", word, code=2).stderr
    assert "not a workflow" in shell.run("runs signal till Cell a paid 1", code=2).stderr
    assert shell.json("runs show till Pay a")["unread_signals"] == {}


def test_call_reads_a_file_unless_its_parameter_takes_the_word_as_text(shell, result, tmp_path):
    (file := tmp_path / "pay.json").write_text(text := '{"amount": 12.50}', encoding="utf-16")
    command = f"call {__name__}:app Cell a show @anna --timeout 60"
    for word in f"@{file}", f"payment=@{file}", "-":
        assert shell.run(command, word, input=text).stdout == '"@anna 12.50"\n'
    assert "missing: No such file" in shell.run(command, f"@{tmp_path}/missing", code=2).stderr


@pytest.mark.parametrize("words", ["result", "events", "signal paid 5"])
def test_call_that_misuses_a_run_names_the_command_for_runs(shell, words):
    assert "`quorate app runs show till Pay ID`" in shell.run(f"call {__name__}:app Pay a {words}", code=2).stderr


@pytest.mark.parametrize("words", ["Pay a start 1 2", "Cell a show"])
def test_call_with_other_wrong_arguments_does_not_name_that_command(shell, words):
    assert "app runs" not in shell.run(f"call {__name__}:app {words}", code=2).stderr


def test_state_is_set_from_a_file(shell, result, tmp_path):
    (file := tmp_path / "value.json").write_text('{"name": "grüß"}', encoding="utf-16")
    shell.run("state set till Cell a", f"@{file}")
    shell.run("state set till Cell a 1", f"--if-value=@{file}")
    assert shell.run("state get till Cell a").stdout == "1\n"


def test_replay_takes_text_bytes_and_paths_in_each_encoding(shell, result, tmp_path):
    until(lambda: shell.json("runs show till Pay a")["status"]["waits"])
    text = shell.run("runs journal till Pay a").stdout
    journals = [text, f"\ufeff{text}", bytearray(text.encode())]
    for encoding in ENCODINGS:
        (file := tmp_path / encoding).write_text(text, encoding=encoding)
        journals += [file, str(file), file.read_bytes()]
    for journal in journals:
        asyncio.run(replay(Pay, journal))
    for journal in Path("missing.json"), "missing.json", "", "{}", b"\xff", None, 7:
        with pytest.raises(InvalidArgument, match="invalid journal"):
            asyncio.run(replay(Pay, journal))
