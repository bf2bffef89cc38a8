"""When a slow leader hands over: cases for the pure decision, and for the reports that it reads."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.node.cluster.hand_over import MARK, REPORT, TRIP, decode_report
from quorate.node.cluster.slow_leader import ROUNDS_MIN, WAIT_MAX, Evidence, Report, Round, judge

STEP = 0.4
SLOW = 0.04


def voters(count=3, *, process=(), disk=(), link=(), seconds=SLOW):
    """Return the reports of voters from 1 on, of which the given ones are slow."""
    ids = range(1, count + 1)
    return {
        id: Report(
            lateness=seconds if id in process else 0.0001,
            sync=seconds if id in disk else 0.0005,
            trips={other: seconds if {id, other} & set(link) else 0.0002 for other in ids if other != id},
        )
        for id in ids
    }


def changed(reports, ids, **fields):
    return {id: replace(report, **fields) if id in ids else report for id, report in reports.items()}


def moves_in(rounds, **load):
    """Return (number of the round, move) for each move of leader 1."""
    evidence, moves = Evidence(), []
    for number, reports in enumerate(rounds, 1):
        evidence, move = judge(evidence, Round(1, 1, number * STEP, reports, **load))
        moves += [(number, move)] if move else []
    return moves


@pytest.mark.parametrize("count", [3, 4, 5])
@pytest.mark.parametrize("cause", ["process", "disk", "link"])
def test_slow_leader_moves_and_names_the_cause(cause, count):
    [(number, move)] = moves_in([voters(count, **{cause: [1]})] * ROUNDS_MIN)
    assert (number, move.cause, move.moves) == (ROUNDS_MIN, cause, 1)
    assert move.target != 1
    assert move.target_delay < 0.002 < SLOW <= move.delay


def test_link_is_not_blamed_for_round_trips_that_waited_for_the_process():
    reports = changed(voters(link=[1], seconds=0.2), [1], lateness=0.18)
    assert moves_in([reports] * ROUNDS_MIN)[0][1].cause == "process"


def test_fastest_voter_is_chosen():
    reports = changed(voters(5, process=[1], disk=[2]), [3, 5], lateness=0.002)
    assert moves_in([reports] * ROUNDS_MIN)[0][1].target == 4


STAYS = {
    "all are fast": voters(),
    "a follower is slow": voters(process=[2], disk=[2], link=[2]),
    "both followers are slow": voters(disk=[2, 3]),
    "all processes are slow": voters(process=[1, 2, 3]),
    "all disks are slow": voters(disk=[1, 2, 3]),
    "all links are slow": voters(link=[1, 2, 3]),
    "the fast voter has no fast partner": voters(disk=[1, 2]),
    "the other partner is silent": {**changed(voters(process=[1]), [2], trips={1: 0.0002}), 3: None},
    "there are two voters": voters(2, process=[1]),
    "there is one voter": voters(1, process=[1]),
    "the gain is small": voters(disk=[1], seconds=0.009),
    "the factor is small": changed(voters(disk=[1]), [2, 3], sync=SLOW / 3),
    "the others lag": changed(voters(disk=[1]), [2, 3], is_healthy=False),
    "the others have no disks": changed(voters(disk=[1]), [2, 3], is_durable=False, sync=0.0),
    "the others have sent no report yet": {**voters(disk=[1]), 2: None, 3: None},
    "the leader reaches no majority": changed(voters(disk=[1]), [1], trips={}),
}


@pytest.mark.parametrize("case", STAYS)
def test_leader_stays(case):
    assert moves_in([STAYS[case]] * 3 * ROUNDS_MIN) == []


def test_pauses_do_not_add_up():
    assert moves_in(([voters(process=[1], seconds=2.0)] * (ROUNDS_MIN - 1) + [voters()]) * 5) == []


def test_single_slow_sync_is_forgotten():
    idle = changed(voters(), [1, 2, 3], sync=0.0)
    assert moves_in([voters(disk=[1], seconds=0.9), *[idle] * 3 * ROUNDS_MIN]) == []


def test_disk_whose_syncs_outlast_a_round_counts_as_slow():
    slow = voters(disk=[1], seconds=0.7)
    assert moves_in([slow, changed(slow, [1], sync=0.0)] * ROUNDS_MIN)


def test_load_excuses_process_and_link_but_not_the_disk():
    assert moves_in([voters(process=[1], link=[1])] * ROUNDS_MIN, busy_share=0.5) == []
    assert moves_in([voters(link=[1])] * ROUNDS_MIN, bytes_per_second=1e7) == []
    assert moves_in([voters(disk=[1])] * ROUNDS_MIN, busy_share=0.5, bytes_per_second=1e7)


def test_evidence_ends_with_the_term():
    evidence = Evidence(1, 0.0, {2: ROUNDS_MIN})
    assert judge(evidence, Round(1, 1, STEP, voters(disk=[1])))[1]
    assert not judge(evidence, Round(1, 3, STEP, voters(disk=[1])))[1]


@pytest.mark.parametrize(
    ("mover", "moves", "ago", "expected"),
    [
        (2, 1, 11, 2),
        (2, 2, 11, None),
        (2, 2, 41, 3),
        (2, 2, 161, 1),  # the series has ended
        (2, 255, WAIT_MAX - 10, None),
        (2, 255, WAIT_MAX, 255),
        (1, 1, 1, None),  # its own attempt has failed
        (1, 1, 8, 2),
    ],
)
def test_moves_back_off(mover, moves, ago, expected):
    rounds = [changed(voters(disk=[1]), [mover], moves=moves, moved_ago=ago + n * STEP) for n in range(ROUNDS_MIN)]
    assert [move.moves for _, move in moves_in(rounds)] == ([expected] if expected else [])


def test_leader_that_was_slow_from_its_start_stays_for_an_hour():
    rounds = [changed(voters(disk=[1]), [2], moves=1, moved_ago=1 + n * STEP) for n in range(int(WAIT_MAX / STEP))]
    assert WAIT_MAX - 2 < moves_in(rounds)[0][0] * STEP <= WAIT_MAX


@pytest.mark.parametrize("later", [None, voters(5)[2]], ids=["is silent", "has restarted"])
def test_leader_remembers_the_last_move_if_its_predecessor_no_longer_reports_it(later):
    slow = voters(5, disk=[1])
    assert moves_in([changed(slow, [2], moves=1, moved_ago=1), *[slow | {2: later}] * 10 * ROUNDS_MIN]) == []


def test_report_may_grow_but_not_be_cut():
    data = REPORT.pack(MARK, 1000, 2000, True, True, 2, 3_000_000, 1) + TRIP.pack(7, 500)
    assert decode_report(data + b"later", keeps_up=True) == Report(0.001, 0.002, {7: 0.0005}, True, True, 2, 3.0)
    assert not decode_report(data, keeps_up=False).is_healthy
    assert not any(decode_report(data[:size], keeps_up=True) for size in range(len(data)))
    assert decode_report(b"QVER" + data[4:], keeps_up=True) is None
