"""Records which worker has had a role, such as the owner of a slot, at which time."""

import dataclasses
import math


@dataclasses.dataclass
class Tenure:
    worker: str
    since: float
    until: float = math.inf


class Tenures(list):
    """The holders of one role, in order. Each counts as its holder until the next one begins."""

    def pass_to(self, worker, now):
        if not self or self[-1].worker != worker:
            if self:
                self[-1].until = now
            self.append(Tenure(worker, now))

    def holders(self, begin, end):
        return {tenure.worker for tenure in self if tenure.since <= end and tenure.until >= begin}
