"""The Raft protocol as a pure state machine: events in, updates out. It uses no file, socket or clock.

>>> from quorate.raft import Raft, Tick
>>> raft = Raft(1, voters=[1, 2, 3], seed=1)
>>> raft.step(Tick(now=raft.deadline)).role
'pre_candidate'
"""

from __future__ import annotations

try:
    from quorate.raft._raft import BUILD, LogView, Raft, mutations
except ImportError as error:  # pragma: no cover - only in a tree that was never built
    raise ImportError(
        "quorate.raft is compiled and its extension module is missing; run 'pip install .', or in "
        "a source tree run 'python setup.py build_ext --inplace'"
    ) from error

from quorate.config import RaftConfig
from quorate.raft._raft import (
    Applied,
    Campaign,
    Compact,
    DiskStalled,
    Event,
    Fetched,
    ForgetLeader,
    LeaderConnectionClosed,
    Message,
    Persisted,
    Propose,
    ProposeChange,
    RaftLog,
    ReadIndex,
    Receive,
    SnapshotFailed,
    SnapshotPersisted,
    Tick,
    TransferLeadership,
    Unreachable,
    Update,
    change_configuration,
    decode,
    decode_configuration,
    encode,
    encode_configuration,
)
from quorate.raft.types import (
    COMMAND,
    CONFIGURATION,
    NOOP,
    AddLearner,
    AddVoter,
    Configuration,
    Entry,
    Fetch,
    HardState,
    HistoryReport,
    MoveMember,
    ProgressState,
    ProposalResult,
    RaftState,
    ReadResult,
    RemoveMember,
    SnapshotChunk,
)

__all__ = [
    "BUILD",
    "COMMAND",
    "CONFIGURATION",
    "NOOP",
    "AddLearner",
    "AddVoter",
    "Applied",
    "Campaign",
    "Compact",
    "Configuration",
    "DiskStalled",
    "Entry",
    "Event",
    "Fetch",
    "Fetched",
    "ForgetLeader",
    "HardState",
    "HistoryReport",
    "LeaderConnectionClosed",
    "LogView",
    "Message",
    "MoveMember",
    "Persisted",
    "ProgressState",
    "ProposalResult",
    "Propose",
    "ProposeChange",
    "Raft",
    "RaftConfig",
    "RaftLog",
    "RaftState",
    "ReadIndex",
    "ReadResult",
    "Receive",
    "RemoveMember",
    "SnapshotChunk",
    "SnapshotFailed",
    "SnapshotPersisted",
    "Tick",
    "TransferLeadership",
    "Unreachable",
    "Update",
    "change_configuration",
    "decode",
    "decode_configuration",
    "encode",
    "encode_configuration",
    "mutations",
]
