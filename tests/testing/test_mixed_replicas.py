"""``MixedReplicas`` finds the changes of a class that a deployment does not survive, and accepts the others."""

import dataclasses
import enum
from dataclasses import dataclass, field

import pytest

import quorate
from quorate.testing import MixedReplicas

Unit = enum.Enum("Unit", {"PIECE": "piece"})
MoreUnits = enum.Enum("Unit", {"PIECE": "piece", "BOX": "box"})


def stock_of(unit):
    @dataclass
    class Stock:
        units: dict[str, unit] = field(default_factory=dict)

        @quorate.command
        def add(self, item: str, value: unit) -> int:
            if not item:
                raise ValueError("no item")
            self.units[item] = value
            return len(self.units)

    return Stock


Old, WithBoxes = stock_of(Unit), stock_of(MoreUnits)


def test_new_member_of_an_enum_stops_the_old_replica_as_it_does_in_a_cluster():
    replicas = MixedReplicas(Old, WithBoxes)
    assert replicas.call_old(Old.add, "pen", Unit.PIECE) == 1
    assert replicas.call_new(WithBoxes.add, "ink", MoreUnits.PIECE) == 2
    with pytest.raises(AssertionError, match=r"every old replica stops after the new code has called add.*'box'"):
        replicas.call_new(WithBoxes.add, "cap", MoreUnits.BOX)

    with quorate.local() as client, client.replicated("stock", WithBoxes, timeout=60) as replica:
        replica.call(WithBoxes.add, "cap", MoreUnits.BOX)
        with pytest.raises(quorate.ReplicaStopped):
            client.replicated("stock", Old, timeout=60)


def test_change_behind_the_next_version_passes():
    @dataclass
    class New(WithBoxes):
        boxes: int = 0

        @quorate.command(since=2)
        def add_box(self, item: str) -> int:
            self.boxes += 1
            return self.add(item, MoreUnits.BOX)

    replicas = MixedReplicas(Old, New)
    with pytest.raises(ValueError, match="no item"):
        replicas.call_old(Old.add, "", Unit.PIECE)
    with pytest.raises(quorate.Rejected, match=r"upgrade\(2\)"):
        replicas.call_new(New.add_box, "cap")
    replicas.upgrade(2)
    assert replicas.call_new(New.add_box, "cap") == 1
    with pytest.raises(quorate.Rejected, match="old replica has stopped"):
        replicas.call_old(Old.add, "pen", Unit.PIECE)


@dataclass
class StoresBox(WithBoxes):
    @quorate.command
    def add(self, item: str, value: MoreUnits) -> int:
        return super().add(item, MoreUnits.BOX)


@dataclass
class Shouts(WithBoxes):
    @quorate.command
    def add(self, item: str, value: MoreUnits) -> int:
        return super().add(item.upper(), value)


@dataclass
class Counts(WithBoxes):
    calls: int = 0

    @quorate.command
    def add(self, item: str, value: MoreUnits) -> int:
        self.calls += 1
        return super().add(item, value)


@dataclass
class HasFurtherParameter(WithBoxes):
    @quorate.command
    def add(self, item: str, value: MoreUnits, note: str = "") -> int:
        return super().add(item, value)


@dataclass
class Misfits(WithBoxes):
    @quorate.command
    def add(self, item: str, value: MoreUnits) -> int:
        return super().add(item, 5)


@pytest.mark.parametrize(
    ("new", "message"),
    [
        (StoresBox, "every old replica stops .* cannot load a snapshot of the new code"),
        (Shouts, "differ in units"),
        (Counts, "differ in calls"),
        (HasFurtherParameter, "every old replica stops"),
        (Misfits, "the new code cannot take a snapshot"),
    ],
)
def test_change_of_an_old_command_fails(new, message):
    with pytest.raises(AssertionError, match=message):
        MixedReplicas(Old, new).call_new(new.add, "pen", MoreUnits.PIECE)


def test_removed_member_of_an_enum_stops_the_new_replica():
    with pytest.raises(AssertionError, match="every new replica stops after the old code has called add"):
        MixedReplicas(WithBoxes, Old).call_old(WithBoxes.add, "cap", MoreUnits.BOX)


def test_field_may_be_removed_but_keeps_its_default():
    MixedReplicas(Counts, WithBoxes).call_old(Counts.add, "pen", MoreUnits.PIECE)
    with pytest.raises(AssertionError, match="differ in calls before the first command"):
        MixedReplicas(Counts, dataclasses.make_dataclass("Stock", [("calls", int, 1)], bases=(Counts,)))


def test_class_without_commands_is_refused():
    with pytest.raises(quorate.InvalidArgument, match="expected a class with"):
        MixedReplicas(Old, dict)
