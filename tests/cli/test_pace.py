"""A backup reads at a fixed pace while the cluster is written to, and at full speed otherwise."""

from quorate.cli.data.pace import BUSY_SECONDS, BYTES_PER_SECOND, Pace

STEP = 1 << 18


def seconds_to_read(size, *, is_written, step_seconds):
    pace, now = Pace(), 0.0
    for number in range(size // STEP):
        now += step_seconds
        now += pace.pause_after(STEP, applied=number if is_written(now) else 0, now=now)
    return now


def test_idle_cluster_is_read_without_pauses():
    assert seconds_to_read(BYTES_PER_SECOND, is_written=lambda now: False, step_seconds=0.0) == 0


def test_time_of_a_step_counts_toward_its_pause():
    assert 0.99 < seconds_to_read(BYTES_PER_SECOND, is_written=lambda now: True, step_seconds=0.004) < 1.01


def test_pauses_end_soon_after_the_writes():
    seconds = seconds_to_read(10 * BYTES_PER_SECOND, is_written=lambda now: now < 1, step_seconds=0.0)
    assert 1 < seconds < 1.05 + BUSY_SECONDS
