"""Jobs: functions that run at due times. Each due time runs once in the whole cluster.

The jobs of an app are the keys of a hidden sharded component, so they are placed, handed over and fenced like all other
keys. The owner of a job stores its record before a run starts. After a hand-over or a crash, the new owner finds the
interrupted runs there and repeats them under the same id.

Read the files in this order: schedule, record, job, runner, scheduler, component, control.
"""

from quorate.app.jobs.job import Run
from quorate.app.jobs.record import Ended, Record

__all__ = ["Ended", "Record", "Run"]
