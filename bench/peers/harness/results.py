"""The statistics of a run. A run is the content of `peers.json`: the figures of each round, by system and row."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from typing import Any

EMBEDDED, SOCKETS, FLOOR = "quorate-embedded", "quorate", "floor"
QUORATE = (EMBEDDED, SOCKETS)
BEFORE = "before:"
"""The prefix of the names under which the build of `--before` is stored."""
P99_SAMPLES_MIN = 500
"""With fewer samples, p99 would rest on fewer than five of them."""


class Results:
    def __init__(self, run: Mapping[str, Any]) -> None:
        self.run = run

    def values(self, peer: str, row: str, figure: str) -> list[float]:
        """Return a figure of each round that has it."""
        turns = [one[FLOOR] if peer == FLOOR else one["peers"].get(peer, {}) for one in self.run["rounds"]]
        return [turn[row][figure] for turn in turns if figure in turn.get(row, {})]

    def median(self, peer: str, row: str, figure: str) -> float | None:
        values = self.values(peer, row, figure)
        return statistics.median(values) if values else None

    def p99(self, peer: str, row: str) -> float | None:
        """Return the p99 of the samples of all rounds together, or None if there are too few.

        The floor keeps no samples, so its figure is the median of the rounds.
        """
        if sum(self.values(peer, row, "count")) < P99_SAMPLES_MIN:
            return None
        pooled: float | None = self.run.get("p99", {}).get(peer, {}).get(row)
        return pooled or self.median(peer, row, "p99")
