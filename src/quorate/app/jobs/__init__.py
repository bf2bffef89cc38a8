"""Jobs: their schedules, and the component that runs them."""

from quorate.app.jobs.component import Run
from quorate.app.jobs.schedule import Ended, Record

__all__ = ["Ended", "Record", "Run"]
