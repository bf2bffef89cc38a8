"""The list of members matters at the first start only. Later a node starts with an outdated or an updated list."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

import quorate
from quorate.cli.commands.serve import make_node
from quorate.config import RaftConfig
from quorate.errors import ConfigError, StorageError
from quorate.node.cluster.membership import first_members
from quorate.storage.directory import Identity

PATIENCE = 60.0


def identity(name: str, node: int) -> Identity:
    return Identity.new(node=node, name=name)


def test_node_keeps_the_id_in_its_directory() -> None:
    members = {"a": "h:1", "c": "h:3"}
    assert first_members("c", members) == (2, {1: ("a", "h:1"), 2: ("c", "h:3")})
    assert first_members("c", members, identity("c", 3)) == (3, {1: ("a", "h:1"), 3: ("c", "h:3")})
    assert first_members("c", members, identity("c", 1)) == (1, {2: ("a", "h:1"), 1: ("c", "h:3")})


def test_nodes_start_with_an_outdated_or_an_updated_list(tmp_path: Path) -> None:
    where = {name: f"unix:{tmp_path}/{name}" for name in "abcd"}
    first = {name: where[name] for name in "abc"}

    def node(name: str, members: dict[str, str]) -> quorate.Node:
        return quorate.Node(name, data_dir=tmp_path / f"data-{name}", members=members, listen=where[name])

    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(node(name, first)) for name in "abc"]
        joining = quorate.Node("d", data_dir=tmp_path / "data-d", join=where["a"], listen=where["d"])
        stack.enter_context(joining)
        client = nodes[2].client()  # node c stays a member
        client.add_member("d", where["d"], promote=True, timeout=PATIENCE)
        client.remove_member("a" if client.members()[1].leader else "b", timeout=PATIENCE)
        left = {member.name for member in client.members()}
        client.put("k", b"v")
    with contextlib.ExitStack() as stack:
        # One list was updated, the other is still that of the first start.
        lists = {"c": {name: where[name] for name in left}, "d": first}
        others = left - set(lists)
        nodes = [stack.enter_context(node(name, lists.get(name, first))) for name in sorted(left)]
        for started in nodes:
            started.wait_ready(PATIENCE)
        seen = {member.name: member.address for member in nodes[0].client().members(timeout=PATIENCE)}
        assert seen == {name: where[name] for name in {"c", "d", *others}}
        row = nodes[0].client().get("k")
        assert row is not None
        assert row.value == b"v"


def test_serve_accepts_the_same_lists_as_nodes(tmp_path: Path) -> None:
    settings = {
        "data_dir": tmp_path / "d", "durability": "fsync", "insecure": False, "max_clients": 9, "config": RaftConfig(),
    }  # fmt: skip
    where = f"unix:{tmp_path}/d.sock"
    with quorate.Node("d", data_dir=tmp_path / "d", members={"a": "unix:a", "c": "unix:c", "d": where}):
        pass
    for members, join, listen in (
        ({"a": "unix:a", "d": where}, None, None),
        ({"a": "unix:a", "c": "unix:c"}, None, where),
        ({"a": "unix:a", "d": where}, "unix:a", None),
        (None, "unix:a", where),
        (None, None, where),
    ):
        node = make_node("d", members, join, listen=listen, **settings)  # type: ignore[arg-type]
        assert node.id == 3
        with node:
            assert node.running
    with pytest.raises(ConfigError, match="not one of the members a"):
        make_node("d", {"a": "unix:a"}, None, listen=None, **settings)  # type: ignore[arg-type]
    with (
        pytest.raises(StorageError, match="belongs to node 'd', not 'a'"),
        make_node(
            "a",
            {"a": where, "d": "unix:d"},
            None,
            listen=None,
            **settings,  # type: ignore[arg-type]
        ),
    ):
        pass
