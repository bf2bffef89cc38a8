"""The settings `zone` and `voter` reach the node from each place where people write them."""

import pytest
from click.testing import CliRunner

import quorate
import quorate.aio
from quorate.cli.commands.serve import serve
from quorate.node.autopilot.node import PeerNode

PEERS = {"peers": "127.0.0.1:1", "durability": "memory"}


def served(monkeypatch, *words, **variables):
    """Return the zone and the setting `voter` with which `quorate serve` would start its node."""
    started = []

    def start(node, is_canceled):
        started.append(node.settings)
        raise SystemExit(0)

    monkeypatch.setattr(PeerNode, "start", start)
    monkeypatch.setattr("quorate.cli.commands.serve.configure_logging", lambda *_, **__: None)
    monkeypatch.setattr("quorate.cli.commands.serve.raise_descriptor_limit", lambda _: None)
    result = CliRunner().invoke(serve, ["--peers", "127.0.0.1:1", "--durability", "memory", *words], env=variables)
    assert result.exit_code == 0, result.output
    return started[0].zone, started[0].voter


def test_flag_comes_before_variable_and_file(tmp_path, monkeypatch):
    (tmp_path / "node.toml").write_text('zone = "file"\nvoter = false\n')
    file = "--config", str(tmp_path / "node.toml")
    assert served(monkeypatch) == ("", True)
    assert served(monkeypatch, QUORATE_ZONE="", QUORATE_VOTER="") == ("", True)
    assert served(monkeypatch, *file) == ("file", False)
    assert served(monkeypatch, *file, QUORATE_ZONE=" Rack-1", QUORATE_VOTER="True") == ("rack-1", True)
    assert served(monkeypatch, QUORATE_VOTER='"false"') == ("", False)
    assert served(monkeypatch, "--zone", "flag", "--no-voter", QUORATE_ZONE="a", QUORATE_VOTER="1") == ("flag", False)
    assert served(monkeypatch, *file, "--voter") == ("file", True)


@pytest.mark.parametrize(("text", "is_insecure"), [("false", False), ("0", False), ("", False), ("true", True)])
def test_variable_of_a_flag_can_say_no(monkeypatch, text, is_insecure):
    monkeypatch.setenv("QUORATE_INSECURE", text)
    assert serve.make_context("serve", []).params["insecure"] is is_insecure


def test_both_kinds_of_embedded_node_take_the_settings():
    for node in (quorate.Node(zone="A", voter=False, **PEERS), quorate.aio.Node(zone="a", voter=False, **PEERS)._node):
        settings = node._native.settings
        assert (settings.zone, settings.voter, settings.is_durable) == ("a", False, False)


@pytest.mark.parametrize("setting", [{"zone": 1}, {"zone": "a\nb"}, {"zone": "z" * 256}, {"voter": "false"}])
def test_invalid_value_is_refused(setting):
    with pytest.raises(quorate.ConfigError, match=f"invalid {next(iter(setting))}"):
        quorate.Node(**PEERS, **setting)
