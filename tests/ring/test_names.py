"""White space around a name is refused, but stored placements keep their names and their owners."""

import io
import pickle

import pytest

from quorate.compat.uhashring import HashRing
from quorate.errors import InvalidArgument
from quorate.ring import Jump, JumpBack, Ketama, Maglev, Member, Rendezvous, Ring, SlotMap

KEYS = [f"key:{number}" for number in range(24)]
STORED = [
    (
        Ring,
        "51524e4701000000a00000000000000000000000000000000000000003000000022062000000000000f03f000161000000000000"
        "f03f0002630a000000000000f03f02207a6d6ee58c",
        "020100210200200222000011",
    ),
    (
        Jump,
        "51504c430100010000000000000000000000000000000000000000000000000003000000000000000161000000000000f03f0002"
        "2062000000000000f03f0002630a000000000000f03f02207a4639ef38e26e6293",
        "011010112212020112122120",
    ),
    (
        JumpBack,
        "51504c430100020000000000000000000000000000000000000000000000000003000000000000000161000000000000f03f0002"
        "2062000000000000f03f0002630a000000000000f03f02207ac57f348675b43601",
        "220012220011121212212010",
    ),
    (
        Rendezvous,
        "51504c43010003000000000000000000000000000000000000000000000000000300000000000000022062000000000000f03f00"
        "0161000000000000f03f0002630a000000000000f03f02207a932288fe54dc1102",
        "020100220101010021002122",
    ),
    (
        Maglev,
        "51504c4301000400000000000000000000000000000000000d000000000000000300000000000000022062000000000000f03f00"
        "0161000000000000f03f0002630a000000000000f03f02207a8d4ebd27f99424ab",
        "111000012220021120211002",
    ),
    (
        SlotMap,
        "51504c4301000600000000000000000000000000000000000600000000000000030000000c000000022062000000000000f03f00"
        "0161000000000000f03f0002630a000000000000f03f02207a0000000001000100020002000a83aed1230ca174",
        "222000121110112212122001",
    ),
    (
        Ketama,
        "51504c430100050000000000000000000000000000000000010000000000000003000000000000000161000000000000f03f0002"
        "2062000000000000f03f0002630a000000000000f03f02207aa295192b4ba11088",
        "022222120210202122101011",
    ),
    (
        Ketama,
        "51504c430100050000000000000000000000000000000000020000000000000002000000000000000d63616368653a3131323131"
        "3a33000000000000f03f000b5b3a3a315d3a3131323131000000000000f03f00330efcfb53cca684",
        "001000111010011010000110",
    ),
]
"""Placements of release 0.10.0, each with the numbers of the owners of KEYS."""


@pytest.mark.parametrize("kind", [Ring, Jump, JumpBack, Rendezvous, Maglev, SlotMap, Ketama])
@pytest.mark.parametrize("name", [" b", "b\n", "b\r", "\tb", "b\xa0", "\ufeffb", " "])
def test_white_space_around_a_name_is_refused(kind, name):
    for use in (
        lambda: kind(["a", name]),
        lambda: kind({name: 1}),
        lambda: kind([Member(name)]),
        lambda: kind(["a"]).add(name),
        lambda: kind(["a"]).add("c", zone=name),
    ):
        with pytest.raises(InvalidArgument, match="white space"):
            use()
    assert "rack 1" in kind(["rack 1"])


@pytest.mark.parametrize(
    "use",
    [
        lambda: Ring(io.StringIO("a\nb\n")),
        lambda: SlotMap(["a"]).plan(["a", " b"]),
        lambda: HashRing(["a", " b"]),
        lambda: HashRing({"a\n": 2}, hash_fn="ketama"),
        lambda: HashRing(["a"]).add_node(" b"),
    ],
)
def test_other_entry_points_refuse_it_too(use):
    with pytest.raises(InvalidArgument, match="white space"):
        use()


@pytest.mark.parametrize("container", [set, frozenset])
def test_order_of_a_set_decides_nothing(container):
    for kind in (Jump, JumpBack):
        with pytest.raises(TypeError, match="order of a set"):
            kind(container(KEYS))
    for kind in (Ring, Rendezvous, Maglev, SlotMap, Ketama):
        assert kind(container(KEYS)).fingerprint == kind(sorted(KEYS)).fingerprint


@pytest.mark.parametrize(("kind", "form", "owners"), STORED, ids=[row[0].__name__ for row in STORED])
def test_stored_placement_keeps_its_owners_and_can_be_changed(kind, form, owners):
    placement = kind.from_bytes(bytes.fromhex(form))
    assert placement.to_bytes().hex() == form
    last = placement.names[-1]
    copies = [placement, pickle.loads(pickle.dumps(placement)), placement.with_weight(last, 1)]
    if kind is not SlotMap:  # it depends on its history
        copies.append(placement.add("d").remove("d"))
    for copy in copies:
        assert "".join(str(copy.names.index(copy[key])) for key in KEYS) == owners
    assert pickle.loads(pickle.dumps(placement.members)) == placement.members
    assert last not in placement.remove(last)
