"""Records how wrong each wall clock has been at which time."""

import dataclasses
import math

MEMORY_SECONDS = 10.0
"""How long other workers may still go by a clock that was set since, or whose process has died."""


@dataclasses.dataclass
class Setting:
    process: object
    error: float
    since: float
    until: float = math.inf


class Clocks(list):
    """The settings of all wall clocks, in order."""

    def set(self, process, error, now):
        for setting in self:
            if setting.process is process:
                setting.until = min(setting.until, now)
        process.clock_error = error
        self.append(Setting(process, error, now))

    def spread(self, begin, end):
        """Return the largest difference among the true time and the clocks between ``begin`` and ``end``."""
        errors = [0.0] + [
            one.error
            for one in self
            if one.since <= end and begin <= min(one.until, one.process.died_at) + MEMORY_SECONDS
        ]
        return max(errors) - min(errors) + 1e-3

    def had_jump(self, begin, end):
        return any(begin <= setting.until <= end for setting in self)
