"""Frozen settings with validation. Imports only ``errors``."""

from __future__ import annotations

from dataclasses import dataclass, fields

from quorate._switches import refuse_boolean
from quorate.errors import ConfigError

__all__ = ["RaftConfig"]


@dataclass(frozen=True, kw_only=True)
class RaftConfig:
    """Settings of the Raft protocol. Use the same ones on all nodes of a cluster.

    Names end in their unit: ``_ms`` for milliseconds, ``_bytes`` for sizes. Settings that cannot work together raise
    :class:`~quorate.errors.ConfigError`.

    >>> RaftConfig(heartbeat_ms=20, election_timeout_min_ms=100).heartbeat_ms
    20
    """

    heartbeat_ms: int = 50
    """Interval of the leader's heartbeats. Several must fit into an election timeout."""
    election_timeout_min_ms: int = 150
    """Shortest silence before a follower starts an election."""
    election_timeout_max_ms: int = 300
    """Longest silence. Each wait is drawn between the two, so that votes rarely split (Raft §5.2)."""
    pre_vote: bool = True
    """Ask whether an election can be won before raising the term (dissertation §9.6)."""
    check_quorum: bool = True
    """A leader that has not heard from a majority for ``election_timeout_max_ms`` steps down (dissertation §6.2)."""
    lease_reads: bool = False
    """Answer reads by the leader's clock, without a round trip (dissertation §6.4.1). Needs bounded clock drift."""
    lease_margin: float = 0.1
    """Fraction of the lease that is reserved for clock drift."""
    forward: bool = True
    """Followers forward writes and reads to the leader."""
    max_message_bytes: int = 1 << 20
    """Payload of the entries in one message. A larger entry travels alone."""
    max_inflight_messages: int = 256
    max_inflight_bytes: int = 8 << 20
    max_uncommitted_bytes: int = 64 << 20
    """Payload of writes that wait for a majority. Above it the leader answers Overloaded."""
    max_apply_bytes: int = 1 << 20
    """Payload that is applied in one batch."""
    snapshot_chunk_bytes: int = 256 << 10
    compaction_tail: int = 10_000
    """Entries kept below a snapshot for followers that are slightly behind."""
    compaction_tail_bytes: int = 16 << 20
    """Most payload in these entries."""
    snapshot_log_bytes: int = 64 << 20
    """Growth of the log that triggers a snapshot, if it also grew by the snapshot's expected size. 0 disables them.
    """
    disk_stall_ms: int = 1000
    """A leader whose disk does not answer for this long steps down."""
    hint_delay_max_ms: int = 10
    """Longest random delay before followers react to the leader's closed connection."""
    max_pending_reads: int = 65_536
    move_slow_leader: bool = True
    """A leader whose process, disk or link stays much slower than those of another voter hands over to that voter."""

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            if isinstance(field.default, bool):
                if not isinstance(value, bool):
                    raise ConfigError(f"{field.name} must be True or False, not {value!r}")
            elif isinstance(field.default, float):
                if not isinstance(value, (int, float)) or not 0.0 <= value < 1.0:
                    raise ConfigError(f"{field.name} must be a fraction from 0 to below 1, not {value!r}")
                refuse_boolean(field.name, value)
            elif not isinstance(value, int) or isinstance(value, bool) or not 0 <= value < 1 << 48:
                raise ConfigError(f"{field.name} must be an integer from 0 to 2**48 - 1, not {value!r}")
        at_least_one = ("heartbeat_ms", "max_message_bytes", "max_inflight_messages", "max_inflight_bytes",
                        "max_uncommitted_bytes", "max_apply_bytes", "snapshot_chunk_bytes", "disk_stall_ms",
                        "max_pending_reads")  # fmt: skip
        for name in at_least_one:
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be at least 1")
        if self.election_timeout_min_ms < 2 * self.heartbeat_ms:
            raise ConfigError(
                f"election_timeout_min_ms ({self.election_timeout_min_ms}) must be at least twice heartbeat_ms "
                f"({self.heartbeat_ms}), or one lost heartbeat starts an election"
            )
        if self.election_timeout_max_ms <= self.election_timeout_min_ms:
            raise ConfigError(
                f"election_timeout_max_ms ({self.election_timeout_max_ms}) must be above election_timeout_min_ms "
                f"({self.election_timeout_min_ms}), or votes split for ever"
            )
        if self.lease_reads and not self.check_quorum:
            raise ConfigError("lease_reads needs check_quorum, or a leader without a quorum would serve stale reads")
        if self.snapshot_chunk_bytes > 16 << 20:
            raise ConfigError("snapshot_chunk_bytes must be at most 16 MiB, the largest payload of a frame")
