"""Commands print text of users and nodes unchanged, to a pipe and to a terminal."""

from __future__ import annotations

import io
import sys

import pytest

from quorate.cli.output.tables import aligned, console, fitted, table

TEXT = ":key:1 [red]x[/] " + "y" * 200


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("stream", [io.StringIO(), Terminal()])
def test_text_is_neither_markup_nor_emoji(stream: io.StringIO, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", stream)
    monkeypatch.setenv("COLUMNS", "400")
    out = console()
    rows = table(out, "name")
    rows.add_row(TEXT)
    out.print(rows)
    out.print(TEXT)
    assert stream.getvalue().count(TEXT) == 2


def test_output_to_a_pipe_is_plain_and_never_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.StringIO()
    monkeypatch.setattr(sys, "stdout", stream)
    monkeypatch.setenv("FORCE_COLOR", "1")
    out = console()
    rows = table(out, "name", "number")
    rows.add_row(TEXT, "1")
    out.print(rows)
    header, row = stream.getvalue().splitlines()
    assert header.split() == ["name", "number"]
    assert row.startswith(TEXT)
    assert "\x1b" not in row


def test_long_lists_have_the_layout_of_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.StringIO()
    monkeypatch.setattr(sys, "stdout", stream)
    rows = [("日本", "text", "1"), ("a", "longer text", "100")]
    out = console()
    listing = table(out, "key", "value", "revision", left=2)
    for row in rows:
        listing.add_row(*row)
    out.print(listing)
    assert stream.getvalue() == aligned([("key", "value", "revision"), *rows], left=2) + "\n"


def test_narrow_terminal_gets_fewer_columns_with_complete_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", stream := Terminal())
    monkeypatch.setenv("COLUMNS", "30")
    monkeypatch.setenv("TERM", "xterm")
    out = console()
    columns, row = ["id", "name", "term", "lag"], ["1" * 16, "n" * 15, "7", "0"]
    out.print(fitted(out, columns, [row], left=2, spare=("id", "term")))
    shown = stream.getvalue()
    assert row[1] in shown
    assert "lag" in shown
    assert row[0] not in shown
    assert "…" not in shown
