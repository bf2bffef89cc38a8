"""`quorate partitions` shows the owners."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from click.testing import CliRunner

import quorate
from polling import until
from quorate.cli import main


def consume(partition: quorate.Partition) -> None:
    if partition.number == 0:
        partition.commit(b"\xff\x1b[2J")


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """A set in which `a` owns 0 and 1, and 2 and 3 wait for `b`."""
    with quorate.Node("a", listen="127.0.0.1:0", durability="memory") as node, node.client() as client:
        node.wait_ready(60)
        with client.partitions("orders", 4, consume, member="a", data=b"10.0.0.7:80\x1b"):
            until(lambda: client.get(".quorate/partitions/orders/checkpoint/0"))
            with client.partitions("orders", 4, consume, member="b", wait_for_restart=600) as second:
                until(lambda: second.owned == [2, 3])
            yield f"quorate://{node.address}"


def shown(url: str, *arguments: str, code: int = 0) -> str:
    done = CliRunner().invoke(main, ["partitions", *arguments, "--url", url])
    assert done.exit_code == code, done.output
    return done.output


def test_list_counts_partitions_and_members(url: str) -> None:
    assert shown(url).splitlines() == ["name    partitions  unowned  members", "orders           4        2        1"]
    assert json.loads(shown(url, "--json")) == {
        "sets": [{"name": "orders", "partitions": 4, "unowned": 2, "members": 1}]
    }
    assert shown(f"{url}/elsewhere/") == "no partitions\n"


def test_members_are_shown_with_their_partitions(url: str) -> None:
    assert shown(url, "orders").splitlines() == [
        "member  state   data             partitions  count",
        "a       active  10.0.0.7:80\\x1b  0-1             2",
        "b       absent                   2-3             2",
        "without an owner: 2-3",
    ]


def test_each_partition_is_shown_with_its_token_and_checkpoint(url: str) -> None:
    first, *_, last = json.loads(shown(url, "orders", "--json"))["partitions"]
    assert last == {"number": 3, "owner": None, "token": 0, "planned": "b", "checkpoint": None}
    assert (first["owner"], first["checkpoint_base64"]) == ("a", "/xtbMko=")
    rows = [line.split() for line in shown(url, "orders", "--each").splitlines()]
    assert rows[1] == ["0", "a", "-", "\\xff\\x1b[2J", str(first["token"])]
    assert rows[4] == ["3", "-", "b", "-", "-"]


def test_unknown_name_and_missing_name_are_errors(url: str) -> None:
    assert "there are no partitions named 'order'" in shown(url, "order", code=1)
    assert "--each needs the NAME" in shown(url, "--each", code=2)
