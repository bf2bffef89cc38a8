"""``quorate ring`` prints the results of the ring to a pipe, to a terminal and as JSON."""

from __future__ import annotations

import io
import json
import os
import re
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ElementTree
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from rich.console import Console

from quorate.cli import main
from quorate.cli.commands.ring import comparison, picture
from quorate.cli.commands.ring.members import parse_member, parse_members
from quorate.cli.output import tables
from quorate.errors import InvalidArgument
from quorate.ring import Member, Ring

QUORATE = [sys.executable, "-m", "quorate"]


def run(*arguments: str, code: int = 0, stdin: str | bytes | None = None) -> Result:
    result = CliRunner().invoke(main, ["ring", *arguments], input=stdin)
    assert result.exit_code == code, result.output
    assert "Traceback" not in result.output
    return result


def run_json(*arguments: str, stdin: str | bytes | None = None) -> Any:
    return json.loads(run(*arguments, "--json", stdin=stdin).stdout)


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> io.StringIO:
    """A terminal with colors, instead of the runner's pipe."""
    screen = io.StringIO()

    def console() -> Console:
        return Console(file=screen, force_terminal=True, color_system="truecolor", width=100, highlight=False)

    from quorate.cli.commands import ring

    for module in (tables, ring, comparison):
        monkeypatch.setattr(module, "console", console)
    monkeypatch.setattr(ring, "is_terminal", lambda: True)
    return screen


# Notation


@pytest.mark.parametrize(
    ("text", "member"),
    [
        ("n1", Member("n1")),
        ("n3:2", Member("n3", 2.0)),
        ("n3:0.5@eu", Member("n3", 0.5, "eu")),
        ("n3@eu", Member("n3", 1.0, "eu")),
        ("n3:1@rack:7", Member("n3", 1.0, "rack:7")),
        ("10.0.0.7:11211:1", Member("10.0.0.7:11211")),
        ("host:http", Member("host:http")),
        ("n3:80", Member("n3", 80.0)),
        ("10.0.0.7:2", Member("10.0.0.7", 2.0)),
        ("10.0.0.7:80.0", Member("10.0.0.7", 80.0)),
        ("2001:db8::5:1.0", Member("2001:db8::5")),
    ],
)
def test_notation(text: str, member: Member) -> None:
    assert parse_member(text) == member


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("10.0.0.7:11211", "10.0.0.7:11211:1"),
        ("10.0.0.7:80", "10.0.0.7:80:1 if 80 is the port, and 10.0.0.7:80.0 if it is the weight"),
        ("localhost:443", "localhost:443:1"),
        ("[::1]:80", "[::1]:80:1"),
        ("n1:7400", "n1:7400:1"),
        ("2001:db8::5", "2001:db8::5:1.0"),
        ("n1:", "without a weight"),
        ("n1@", "without a zone"),
        ("n1@eu:2", "the weight comes before the zone"),
    ],
)
def test_notation_that_is_likely_a_mistake_is_refused(text: str, message: str) -> None:
    with pytest.raises(InvalidArgument, match=re.escape(message)):
        parse_member(text)


def test_many_members_in_one_text() -> None:
    assert [member.name for member in parse_members(["a, b", "c\nd,"])] == ["a", "b", "c", "d"]


# share


def test_share_shows_the_shares_of_the_ring() -> None:
    shown = run_json("share", "n1", "n2", "n3:2")
    expected = Ring({"n1": 1, "n2": 1, "n3": 2}).share()
    assert {row["node"]: row["share"] for row in shown["nodes"]} == pytest.approx(expected)
    assert [row["ideal"] for row in shown["nodes"]] == [0.25, 0.25, 0.5]
    assert shown["peak_over_ideal"] == pytest.approx(max(row["load"] for row in shown["nodes"]))
    assert sum(row["share"] for row in shown["nodes"]) == pytest.approx(1)


def test_share_in_a_pipe_is_plain_and_on_a_terminal_has_bars(terminal: io.StringIO) -> None:
    run("share", "n1", "n2")
    assert "█" in terminal.getvalue()
    assert "\x1b[" in terminal.getvalue()


def test_share_in_a_pipe_is_plain() -> None:
    shown = run("share", "n1", "n2", "n" * 200).stdout
    assert "\x1b" not in shown
    assert "█" not in shown
    lines = shown.splitlines()
    assert lines[0].split() == ["node", "weight", "share", "ideal", "load"]
    assert lines[3].split()[0] == "n" * 200  # never cut


def test_name_is_not_interpreted_as_markup(terminal: io.StringIO) -> None:
    """The library rich would take text in brackets for a style and remove it."""
    for arguments in (
        ["share", "a[b]", "[red]n2[/red]"],
        ["where", "-n", "[red]n2[/red]", "a[b]"],
        ["diff", "--before", "a[b]", "--after", "[red]n2[/red]", "--ranges"],
        ["draw", "[red]n2[/red]", "--key", "a[b]"],
    ):
        terminal.truncate(0)
        run(*arguments)
        assert "[red]n2[/red]" in terminal.getvalue(), arguments
        assert "a[b]" in terminal.getvalue(), arguments
    terminal.truncate(0)
    run("where", "-n", "[red]n2[/red]", "--tally", "k")
    assert "[red]n2[/red]" in terminal.getvalue()


def test_names_and_keys_cannot_send_control_codes_to_the_terminal(terminal: io.StringIO) -> None:
    hostile, shown = "a\x1b[2J\x07", "a\\x1b[2J\\x07"
    for arguments in (
        ["share", hostile],
        ["where", "-n", hostile, hostile],
        ["where", "-n", hostile, "--tally", "k"],
        ["diff", "--before", hostile, "--after", "n2", "--ranges"],
        ["draw", hostile, "--key", hostile],
    ):
        terminal.truncate(0)
        run(*arguments)
        assert shown in terminal.getvalue(), arguments
        assert "\x1b[2J" not in terminal.getvalue(), arguments
        assert "\x07" not in terminal.getvalue(), arguments
    picture = ElementTree.fromstring(run("draw", hostile, "--key", hostile, "--svg", "-").stdout)
    assert any((text.text or "").startswith(shown) for text in picture.iter("{http://www.w3.org/2000/svg}text"))


def test_seed_and_vnodes_reach_the_ring() -> None:
    shown = run_json("share", "n1", "n2", "--vnodes", "7", "--seed", "9")
    assert shown["points"] == 14
    expected = Ring(["n1", "n2"], vnodes=7, seed=9).share()
    assert {row["node"]: row["share"] for row in shown["nodes"]} == pytest.approx(expected)


# where


def test_where_prints_the_owner_of_each_key() -> None:
    ring = Ring({"n1": 1, "n2": 1, "n3": 2})
    lines = run("where", "-n", "n1 n2 n3:2", "alice", "bob", "Zoë").stdout.splitlines()
    assert lines == [f"{key}\t{ring[key]}" for key in ("alice", "bob", "Zoë")]


def test_where_reads_keys_from_standard_input() -> None:
    ring = Ring(["n1", "n2"])
    shown = run("where", "--nodes", "n1,n2", stdin=b"alice\r\nbob\n\xff\xfe\n").stdout.splitlines()
    assert shown == [f"alice\t{ring['alice']}", f"bob\t{ring['bob']}", f"\\xff\\xfe\t{ring[bytes([255, 254])]}"]
    mixed = run("where", "-n", "n1,n2", "first", "-", stdin="second\n").stdout.splitlines()
    assert [line.split("\t")[0] for line in mixed] == ["first", "second"]


def test_where_prints_preference_lists_and_json_lines() -> None:
    ring = Ring([Member("a", 1, "x"), Member("b", 1, "x"), Member("c", 1, "y")])
    shown = run("where", "-n", "a@x b@x c@y", "-c", "2", "--zones", "--json", "k1", "k2").stdout.splitlines()
    assert [json.loads(line) for line in shown] == [
        {"key": key, "nodes": list(ring.nodes(key, 2, zones=True))} for key in ("k1", "k2")
    ]


def test_where_counts_more_keys_than_one_batch() -> None:
    keys = [f"key-{number}" for number in range(20_000)]
    shown = run_json("where", "-n", "n1 n2 n3", "--tally", stdin="\n".join(keys))
    assert shown["keys"] == len(keys)
    owners = Ring(["n1", "n2", "n3"]).node_many(keys)
    assert shown["nodes"] == {name: owners.count(name) for name in ("n1", "n2", "n3")}


def test_where_reads_its_nodes_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_RING_NODES", "n1 n2")
    assert run("where", "alice").stdout.split()[1] in {"n1", "n2"}


LISTS = {
    "semicolons": b"n1; n2; n3:2",
    "lines": b"\r\nn1\r\n\r\nn2\r\nn3:2\r\n",
    "mark": b"\xef\xbb\xbfn1 n2 n3:2",
    "utf-16": "n1\nn2\nn3:2\n".encode("utf-16"),
    "quotes": b"'n1' \"n2\", n3:2",
}


@pytest.mark.parametrize("given", LISTS.values(), ids=LISTS)
def test_list_of_nodes_may_have_common_file_formats(given: bytes) -> None:
    wanted = Ring({"n1": 1, "n2": 1, "n3": 2})
    assert run_json("share", "-", stdin=given)["fingerprint"] == f"{wanted.fingerprint:016x}"
    if b"\0" not in given:  # a shell cannot pass NUL bytes
        assert run_json("share", given.decode())["fingerprint"] == f"{wanted.fingerprint:016x}"


def test_invalid_list_of_nodes_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "nodes.txt"
    file.write_text("n1 n2")
    assert "is a file" in run("diff", "--before", str(file), "--after", "n1", code=2).stderr
    assert "'n3:1.5'" in run("share", "n1 n3:1,5", code=2).stderr
    assert "NUL" in run("share", "-", stdin="n1 n2".encode("utf-16-le"), code=2).stderr
    assert "both nodes and keys" in run("where", "-n", "-", stdin="n1", code=2).stderr


@pytest.mark.parametrize(
    "given",
    [
        b"\xef\xbb\xbfalice\nZo\xc3\xab\n",
        "alice\nZoë".encode("utf-16"),
        b"\n\nalice\r\n  \r\nZo\xc3\xab\n",
        b"alice\rZo\xc3\xab",
    ],
)
def test_keys_may_have_common_file_formats(given: bytes) -> None:
    ring = Ring(["n1", "n2", "n3"])
    shown = run("where", "-n", "n1 n2 n3", stdin=given)
    assert shown.stdout.splitlines() == [f"{key}\t{ring[key]}" for key in ("alice", "Zoë")]
    assert shown.stderr == ""


def test_ambiguous_keys_cause_a_warning() -> None:
    assert "'alice ' are part of the key" in run("where", "-n", "n1 n2", stdin=b"bob\nalice \n").stderr
    assert "'Zo\\xeb' is not valid UTF-8" in run("where", "-n", "n1 n2", stdin="Zoë".encode("latin-1")).stderr
    assert "NUL" in run("where", "-n", "n1 n2", stdin=b"a\0b\0", code=2).stderr


# diff


def test_diff_prints_the_moved_share() -> None:
    before, after = Ring(["n1", "n2", "n3"]), Ring(["n1", "n2", "n3", "n4"])
    shown = run_json("diff", "--before", "n1 n2 n3", "--after", "n1 n2 n3 n4", "--ranges")
    assert {flow["target"] for flow in shown["flows"]} == {"n4"}
    assert shown["moved"] == pytest.approx(after.share()["n4"])
    assert shown["moved"] == pytest.approx(shown["least_possible"])
    assert shown["modulo_would_move"] == pytest.approx(3 / 4)
    assert len(shown["ranges"]) == len(before.diff(after)) == sum(flow["ranges"] for flow in shown["flows"])


def test_diff_prints_readable_text() -> None:
    shown = run("diff", "--before", "n1 n2", "--after", "n1 n2:2", "--ranges").stdout
    assert "of all keys move" in shown
    assert "0x" in shown
    same = run("diff", "--before", "n1 n2", "--after", "n2,n1").stdout
    assert same.lstrip().startswith("0.00 % of all keys move")


def test_diff_warns_of_names_that_differ_only_in_case() -> None:
    assert "n2 and N2 are different nodes" in run("diff", "--before", "n1 n2", "--after", "n1 N2").stderr
    assert run("diff", "--before", "n1 n2", "--after", "n1 n3").stderr == ""


def test_diff_without_common_nodes_moves_everything() -> None:
    shown = run_json("diff", "--before", "n1", "--after", "n2")
    assert shown["moved"] == pytest.approx(1)


# draw


def test_svg_is_well_formed_and_covers_the_circle(tmp_path: Path) -> None:
    file = tmp_path / "ring.svg"
    run("draw", "n1", "n2", "<n3>", "--vnodes", "4", "--key", "alice & bob", "--svg", str(file))
    root = ElementTree.parse(file).getroot()
    space = "{http://www.w3.org/2000/svg}"
    assert root.tag == f"{space}svg"
    assert 3 <= len(root.findall(f"{space}path")) <= 13
    texts = [text.text or "" for text in root.findall(f"{space}text")]
    assert any("<n3>" in text for text in texts)
    assert any(text.startswith("alice & bob → ") for text in texts)


def test_long_names_and_keys_stay_within_the_picture() -> None:
    name, keys = "n" * 200, [f"{number} {'key ' * 20}" for number in range(9)]
    root = ElementTree.fromstring(
        run("draw", name, "n2", "--vnodes", "9", *(f"-k{key}" for key in keys), "--svg", "-").stdout
    )
    width = float(root.attrib["viewBox"].split()[2])
    texts = root.findall("{http://www.w3.org/2000/svg}text")
    assert len(texts) == 4 + 9 + 2
    for text in texts:
        at, room = float(text.attrib["x"]), 7.5 * len(text.text or "")  # 14 px type is that wide on average
        assert at - room >= 0 if text.attrib.get("text-anchor") == "end" else at + room <= width
    assert any("…" in (text.text or "") and (text.text or "").endswith(" %") for text in texts)


def test_svg_of_one_node_and_of_very_many_points() -> None:
    whole = run("draw", "n1", "--svg", "-").stdout
    assert 'stroke-width="72.20"' in whole
    many = run("draw", *[f"n{number}" for number in range(100)], "--svg", "-").stdout
    assert len(many) < 1_000_000
    ElementTree.fromstring(many)


def test_arcs_cover_the_circle() -> None:
    points = [(1 << 62, "a"), (1 << 63, "b"), (3 << 62, "b")]
    arcs = picture.Circle(points, ["a", "b"]).arcs()
    assert arcs == [(0.0, 0.25, 0), (0.25, 0.75, 1), (0.75, 1.0, 0)]


def test_text_picture_shows_each_quarter_in_its_place() -> None:
    points = [(1 << 62, "east"), (1 << 63, "south"), (3 << 62, "west"), ((1 << 64) - 1, "north")]
    lines = picture.terminal_lines(points, ["east", "south", "west", "north"], rows=16, color=False)
    text = [line.plain for line in lines]
    assert text[3][-8:].strip() == "A" * len(text[3][-8:].strip())  # the first quarter ends with the point at its end
    assert set(text[12][20:].strip()) == {"B"}
    assert set(text[12][:12].strip()) == {"C"}
    assert set(text[3][:12].strip()) == {"D"}
    assert len(text) == 16
    assert max(len(line) for line in text) == 32


def test_draw_uses_letters_in_a_pipe() -> None:
    shown = run("draw", "n1", "n2", "--key", "alice", "--vnodes", "3").stdout
    assert "A  n1" in shown
    assert f"1  alice → {Ring(['n1', 'n2'], vnodes=3)['alice']}" in shown
    assert "\x1b" not in shown


def test_draw_uses_colors_on_a_terminal(terminal: io.StringIO) -> None:
    run("draw", "n1", "n2", "--vnodes", "3")
    assert "▀" in terminal.getvalue()
    assert "38;2;78;121;167" in terminal.getvalue()


def test_draw_without_colors_uses_letters_on_a_terminal(terminal: io.StringIO, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    run("draw", "n1", "n2", "--vnodes", "3")
    assert "A  " in terminal.getvalue()
    assert "▀" not in terminal.getvalue()


def test_draw_prints_the_points_as_json() -> None:
    shown = run_json("draw", "n1", "n2", "--vnodes", "3", "--key", "alice")
    ring = Ring(["n1", "n2"], vnodes=3)
    assert [(int(point["hash"], 16), point["node"]) for point in shown["points"]] == [tuple(p) for p in ring.points()]
    assert shown["keys"] == [{"key": "alice", "hash": f"{ring.hash('alice'):#018x}", "node": ring["alice"]}]


# demo


def test_demo_figures_agree_with_the_ring(tmp_path: Path) -> None:
    file = tmp_path / "words"
    words = [f"word-{number}" for number in range(5000)]
    file.write_text("\n".join([*words, "", words[0]]))
    shown = run_json("demo", "--keys", str(file), "--nodes", "4")
    ring = Ring([f"node-{number}" for number in range(1, 5)])
    owners = ring.node_many(words)
    assert shown["keys"] == len(words)
    assert shown["nodes"] == {name: owners.count(name) for name in ring}
    leaves, joins = shown["changes"]
    assert leaves["ring"] == pytest.approx(owners.count("node-3") / len(words))
    assert leaves["ring_needless"] == joins["ring_needless"] == 0
    assert leaves["modulo"] == pytest.approx(3 / 4, abs=0.03)
    assert sum(shown["heirs"].values()) == owners.count("node-3")


def test_demo_prints_readable_text(tmp_path: Path, terminal: io.StringIO) -> None:
    file = tmp_path / "words"
    file.write_text("\n".join(f"word-{number}" for number in range(500)))
    run("demo", "--keys", str(file))
    assert "500 keys" in terminal.getvalue()
    assert "hash % n" in terminal.getvalue()


def test_demo_works_without_a_file_of_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "DICTIONARIES", ())
    monkeypatch.setattr(comparison, "KEYS_MAX", 500)
    assert run_json("demo")["keys"] == 500


# Mistakes


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["share"], "NODES"),
        (["share", "n1", "n1"], "n1"),
        (["share", "n1:-2"], "weight"),
        (["share", "n1:nan"], "weight"),
        (["share", "n1:0"], "weight"),
        (["share", "n1", "--vnodes", "0"], "vnodes"),
        (["share", "x" * 300], "255"),
        (["share", "h:7401"], "h:7401:1"),
        (["share", ","], "no node"),
        (["where", "k"], "--nodes"),
        (["where", "-n", "", "k"], "no node"),
        (["where", "-n", ",", "k"], "no node"),
        (["where", "-n", "n1", "-c", "2", "k"], "--count"),
        (["diff", "--before", "n1", "--after", ","], "--after"),
        (["draw", "n1", *(f"-k{number}" for number in range(10))], "9"),
        (["draw", ","], "no node"),
        (["demo", "--keys", "/nonexistent"], "/nonexistent"),
        (["demo", "--keys", os.devnull], "no keys"),
        (["nothing"], "nothing"),
    ],
)
def test_mistake_has_a_message_and_exit_code_2(arguments: list[str], message: str) -> None:
    assert message in run(*arguments, code=2).stderr


def test_file_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    file = tmp_path / "missing" / "ring.svg"
    assert str(file) in run("draw", "n1", "--svg", str(file), code=1).stderr


# As a process


@pytest.mark.parametrize(
    "line", ["share é", "draw é", "diff --before é --after n1", "where -n é k", "demo --keys {keys}"]
)
def test_terminal_without_the_characters_gets_ascii(line: str, tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    keys.write_text("one\ntwo\n")
    done = subprocess.run(
        [*QUORATE, "ring", *line.format(keys=keys).split()],
        env={**os.environ, "PYTHONIOENCODING": "ascii"},
        capture_output=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_closed_or_full_standard_streams_cause_no_traceback(unbuffered, monkeypatch) -> None:
    """A shell does this with ``<&-``, ``>&-`` and ``>/dev/full``."""
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)

    def shell(line: str) -> tuple[int, str]:
        command = ["sh", "-c", f'exec "$0" -m quorate ring {line}', sys.executable]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert "Traceback" not in done.stderr, line
        assert "Exception ignored" not in done.stderr, line
        return done.returncode, done.stderr

    status, result = shell("where -n n1 <&-")
    assert status == 2
    assert "standard input is closed" in result
    assert shell("where -n n1 k >&-") == (0, "")
    assert shell("draw n1 --svg - >&-") == (0, "")
    if Path("/dev/full").exists():
        for command in ("where -n n1 k", "share n1", "share n1 --json", "draw n1 --svg -"):
            status, result = shell(f"{command} >/dev/full")
            assert status == 1, command
            assert "No space left" in result, command


def test_closed_pipe_causes_no_traceback() -> None:
    command = [*QUORATE, "ring", "where", "-n", "n1 n2"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdin
        assert process.stdout
        assert process.stderr
        process.stdout.close()
        try:
            process.stdin.write(b"key\n" * 200_000)
            process.stdin.close()
        except BrokenPipeError:
            pass
        errors = process.stderr.read()
        process.wait()
    assert b"Traceback" not in errors
    assert b"Exception ignored" not in errors


def test_interrupt_causes_no_traceback() -> None:
    command = [*QUORATE, "ring", "where", "-n", "n1 n2"]
    # The background jobs of a shell ignore interrupts, and their children inherit that, so restore the default here.
    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL) and None,
    ) as process:
        assert process.stdin
        assert process.stdout
        assert process.stderr
        process.stdin.write(b"key\n" * 20_000)
        process.stdin.flush()
        assert process.stdout.readline().startswith(b"key\t")  # the command runs and waits for more keys
        process.send_signal(signal.SIGINT)
        deadline = time.monotonic() + 30
        while process.poll() is None:
            assert time.monotonic() < deadline
            process.stdout.read1(65536)
        errors = process.stderr.read()
    assert process.returncode == 1
    assert errors.strip() == b"Aborted!"
