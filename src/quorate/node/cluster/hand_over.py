"""Carries out what ``slow_leader.py`` decides: reads the loop's rounds, transfers leadership, and logs why."""

from __future__ import annotations

import contextlib
import logging
import struct
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from quorate.errors import QuorateError
from quorate.node.cluster.membership import REQUEST_TRANSFER
from quorate.node.cluster.slow_leader import Evidence, Move, Report, Round, judge

if TYPE_CHECKING:
    from quorate.node._node import NodeRun

__all__ = ["HandOver"]

ROUND: Final = struct.Struct("<5Q")
VOTER: Final = struct.Struct("<Q?H")
REPORT: Final = struct.Struct("<4sQQ??BQB")
TRIP: Final = struct.Struct("<QQ")
MARK: Final = b"QSPD"
TRANSFER_SECONDS: Final = 2.0

ADVICE: Final = {
    "process": "check its processor quota, and what else runs on its machine",
    "disk": "check its disk, and what else writes to it",
    "link": "check its network",
}


class HandOver:
    """The evidence of one run of a node. One thread calls :meth:`check` from time to time."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._evidence = Evidence()
        self._judged_at = 0.0

    @property
    def is_pending(self) -> bool:
        """Whether a move may be due soon, so that the next check should not wait long."""
        return bool(self._evidence.faster) and time.monotonic() - self._judged_at < 1.0

    def check(self, run: NodeRun) -> None:
        """Judge the rounds that have ended, and hand over if the last one asks for that."""
        rounds = [decode_round(data) for data in run.take_rounds()]
        move = None
        for round in rounds:
            before, self._judged_at = self._evidence, time.monotonic()
            self._evidence, move = judge(before, round)
            if move is not None and round is not rounds[-1]:
                # This thread is late, so a later round has to confirm the move.
                self._evidence = replace(self._evidence, faster=before.faster)
        if move is not None and run.leadership()[1:] == (rounds[-1].term, rounds[-1].leader):
            self._move(run, move, rounds[-1].leader)

    def _move(self, run: NodeRun, move: Move, own_id: int) -> None:
        run.note_move(move.moves)
        with contextlib.suppress(QuorateError):  # the leadership shows the outcome
            run.ask(REQUEST_TRANSFER, struct.pack("<Q", move.target), TRANSFER_SECONDS).wait()
        has_moved = run.leadership()[2] != own_id
        if has_moved:
            run.count_hand_over(move.cause)
        logging.getLogger("quorate.node").warning(
            "this node %s the leadership to %s, because its %s is slow: a sync and a round trip take about %.0f ms "
            "here, and %.0f ms there; %s",
            "has handed" if has_moved else "could not hand",
            run.name_of(move.target),
            move.cause,
            1000 * move.delay,
            1000 * move.target_delay,
            ADVICE[move.cause],
            extra={"fields": {"node": self._name, "cause": move.cause}},
        )


def decode_round(data: bytes) -> Round:
    """Decode a round of this node's own loop."""
    term, at_us, length_us, busy_us, bytes_sent = ROUND.unpack_from(data)
    reports: dict[int, Report | None] = {}
    offset = ROUND.size
    while offset < len(data):
        id, keeps_up, size = VOTER.unpack_from(data, offset)
        offset += VOTER.size + size
        reports[id] = decode_report(data[offset - size : offset], keeps_up=keeps_up)
    return Round(next(iter(reports)), term, at_us / 1e6, reports, busy_us / length_us, 1e6 * bytes_sent / length_us)


def decode_report(data: bytes, *, keeps_up: bool) -> Report | None:
    """Decode the answer of a voter, or return None if it is not a report. Later releases may append to it."""
    if len(data) < REPORT.size or not data.startswith(MARK):
        return None
    _, lateness_us, sync_us, is_durable, has_room, moves, ago_us, count = REPORT.unpack_from(data)
    if len(packed := data[REPORT.size :][: count * TRIP.size]) < count * TRIP.size:
        return None
    trips = {id: trip_us / 1e6 for id, trip_us in TRIP.iter_unpack(packed)}
    return Report(lateness_us / 1e6, sync_us / 1e6, trips, is_durable, has_room and keeps_up, moves, ago_us / 1e6)
