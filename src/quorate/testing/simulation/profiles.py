"""Profiles: which faults happen in a simulation, and how often. The seed of a run draws the details.

In a *swarm* (Groce and others, "Swarm testing", 2012) each seed leaves some kinds of faults out, because a fault that
happens all the time can hide what another one would show.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final

from quorate.errors import InvalidArgument

__all__ = ["PROFILES", "Profile", "draw_profile", "draw_settings"]


@dataclass(frozen=True)
class Profile:
    """Which faults happen in a simulation, and how often. Times are seconds, and ``*_us`` microseconds from–to."""

    name: str
    description: str

    # Faults: mean seconds between two of a kind in the whole cluster. 0 means never.
    crash: float = 0
    pause: float = 0
    partition: float = 0
    one_way: float = 0
    isolate_leader: float = 0
    weather: float = 0
    slow_disk: float = 0
    disk_error: float = 0
    disk_stall: float = 0
    clock_rate: float = 0
    clock_jump: float = 0
    hint: float = 0
    transfer: float = 0
    campaign: float = 0
    forget_leader: float = 0
    flood: float = 0
    membership: float = 0
    wipe: float = 0
    restart_all: float = 0

    # The network: its latency, and the shares of messages that are lost, duplicated or late.
    latency_us: tuple[int, int] = (300, 3_000)
    loss: float = 0
    duplicate: float = 0
    late: float = 0
    late_us: int = 300_000

    # Disks, clocks, snapshots.
    disk_us: tuple[int, int] = (100, 2_000)
    clock_drift: float = 0.0
    """The greatest difference between the rate of a clock and 1."""
    clock_back: bool = True
    """Whether a clock may jump back."""
    snapshot_every: int = 200
    """Applied entries between two snapshots. 0 means no snapshots."""
    slow_apply: float = 0
    """Share of seeds in which the state machine takes time to apply entries."""
    install_error: float = 0
    """Chance that a received snapshot cannot be installed."""

    # Clients.
    clients: int = 4
    rate: float = 10.0
    keys: int = 5
    reads: float = 0.4
    padding: int = 0

    swarm: bool = True
    codec: float = 0.2
    """Share of seeds in which each message passes through the codec."""
    config: Mapping[str, Any] = field(default_factory=lambda: MappingProxyType({}))
    """Settings of `RaftConfig`."""
    vary_config: bool = True
    """Whether the seed chooses other settings of the core. A healed cluster still recovers in time with all of them."""

    rollback: float = 0
    """Mean seconds between two nodes that return from an older copy of their disk. The members must not change."""
    slow_nodes: float = 0
    """Mean seconds until some processes, disks or links are slow again. With this fault, slow leaders hand over."""

    def __post_init__(self) -> None:
        if self.rollback and (self.membership or self.wipe):
            raise InvalidArgument(f"invalid profile {self.name!r}: with rollback, set membership and wipe to 0")


_ROUGH: Final = dict[str, Any](
    crash=4,
    pause=5,
    partition=5,
    one_way=7,
    isolate_leader=8,
    weather=6,
    slow_disk=8,
    clock_rate=15,
    clock_jump=10,
    hint=6,
    transfer=8,
    campaign=15,
    forget_leader=15,
    flood=6,
    rate=20.0,
    loss=0.02,
    duplicate=0.02,
    late=0.02,
)

PROFILES: Final[Mapping[str, Profile]] = MappingProxyType(
    {
        profile.name: profile
        for profile in (
            Profile(
                "calm",
                "no faults: for measurements and for testing state machines alone",
                swarm=False,
                codec=0,
                vary_config=False,
            ),
            Profile(
                "rough", "crashes, pauses, partitions, lost, late and duplicated messages, clocks, hints", **_ROUGH
            ),
            Profile(
                "membership",
                "membership changes, simple and joint, learners, wiped disks, under the faults of rough",
                **{**_ROUGH, "crash": 6, "pause": 9, "partition": 9, "membership": 1.0, "wipe": 4, "transfer": 5},
                snapshot_every=40,
            ),
            Profile(
                "snapshots",
                "short logs, snapshots in many chunks, slow followers",
                **{**_ROUGH, "crash": 3, "isolate_leader": 3, "flood": 1},
                snapshot_every=15,
                install_error=0.1,
                slow_apply=0.3,
                padding=200,
                config={"snapshot_chunk_bytes": 64},
            ),
            Profile(
                "disks",
                "disk errors, slow and stalled disks, crashes of all nodes at once",
                **{**_ROUGH, "crash": 2, "disk_error": 4, "slow_disk": 3, "disk_stall": 6, "restart_all": 10},
                disk_us=(100, 15_000),
                slow_apply=0.3,
            ),
            Profile(
                "clocks",
                "clocks that drift and jump, pauses",
                **{**_ROUGH, "clock_rate": 2, "clock_jump": 2, "pause": 3},
                clock_drift=0.5,
            ),
            Profile(
                "storm",
                "all of the above at once, with lease reads",
                **{
                    **_ROUGH,
                    "crash": 2,
                    "pause": 2,
                    "isolate_leader": 2,
                    "flood": 2,
                    "transfer": 3,
                    "disk_error": 8,
                    "slow_disk": 6,
                    "disk_stall": 15,
                    "membership": 0.7,
                    "wipe": 5,
                    "clock_jump": 0,
                    "clock_rate": 3,
                    "rate": 40.0,
                },
                clock_drift=0.04,
                clock_back=False,
                snapshot_every=20,
                slow_apply=0.3,
                install_error=0.1,
                clients=8,
                keys=2,
                reads=0.6,
                config={"lease_reads": True, "check_quorum": True},
            ),
            Profile(
                "reads",
                "many reads on all nodes, quick restarts, late answers",
                **{**_ROUGH, "crash": 0.5, "weather": 1, "late": 0.1, "late_us": 500_000, "rate": 120.0},
                clients=16,
                reads=0.8,
                keys=1,
            ),
            Profile(
                "lease",
                "lease reads, with clocks within the allowed drift and long pauses",
                **{
                    **_ROUGH,
                    "clock_jump": 0,
                    "clock_rate": 3,
                    "pause": 1.5,
                    "isolate_leader": 2,
                    "transfer": 4,
                    "rate": 60.0,
                },
                clock_drift=0.04,
                clock_back=False,
                reads=0.6,
                clients=8,
                keys=2,
                config={"lease_reads": True, "check_quorum": True, "pre_vote": True},
            ),
            Profile(
                "rollbacks",
                "disks that go back in time, under the faults of rough; acknowledged writes may be lost",
                **{**_ROUGH, "crash": 2, "isolate_leader": 3, "partition": 3},
                rollback=3,
                snapshot_every=40,
            ),
            Profile(
                "slow",
                "slow processes, disks and links, and leaders that hand over; other faults are rare, so that they can",
                slow_nodes=2,
                crash=30,
                pause=30,
                partition=40,
                one_way=40,
                transfer=30,
                membership=20,
                loss=0.01,
            ),
        )
    }
)
"""By name. ``mixed`` is not one of them: it draws one for each seed, but never ``calm`` or ``rollbacks``."""


def draw_profile(profile: str | Profile, draw: random.Random) -> Profile:
    """Return the profile with this name, or a drawn one for ``mixed``. A profile is returned as it is."""
    if isinstance(profile, Profile):
        return profile
    if profile == "mixed":
        return PROFILES[draw.choice([name for name in PROFILES if name not in ("calm", "rollbacks")])]
    if profile not in PROFILES:
        raise InvalidArgument(f"unknown profile {profile!r}: expected mixed or one of {', '.join(PROFILES)}")
    return PROFILES[profile]


def draw_settings(profile: Profile, draw: random.Random, fixed: Mapping[str, Any]) -> dict[str, Any]:
    """Draw the settings of `RaftConfig` for a run. Those of the profile and the ``fixed`` ones take precedence."""
    settings: dict[str, Any] = {"max_inflight_messages": 256, "compaction_tail": 0}
    if profile.vary_config:
        settings["max_inflight_messages"] = draw.choice([1, 2, 8, 256])
        settings["max_message_bytes"] = draw.choice([64, 1024, 1 << 20])
        settings["max_apply_bytes"] = draw.choice([64, 1024, 1 << 20])
        settings["compaction_tail"] = draw.choice([0, 0, 5, 50])
        settings["forward"] = draw.random() < 0.8
        settings["max_inflight_bytes"] = draw.choice([200, 8 << 20])
        settings["max_uncommitted_bytes"] = draw.choice([1_000, 64 << 20])
        settings["max_pending_reads"] = draw.choice([3, 65_536])
        settings["disk_stall_ms"] = draw.choice([300, 1_000])
        settings["snapshot_chunk_bytes"] = draw.choice([32, 256, 256 << 10])
        if draw.random() < 0.15:
            settings["pre_vote"] = False
        if draw.random() < 0.1:
            settings["check_quorum"] = False
        if draw.random() < 0.2:
            settings["heartbeat_ms"], settings["election_timeout_min_ms"] = 100, 500
            settings["election_timeout_max_ms"] = draw.choice([600, 1000])
    return {**settings, **profile.config, **fixed}
