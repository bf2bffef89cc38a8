"""The cost that a live ring adds to a look-up in a plain ring: `python -m bench live-ring`."""

from __future__ import annotations

import argparse
import time
import timeit

import quorate

MEMBERS = 100
KEY = "user:1234567890a"


def nanoseconds(ring: object) -> float:
    """Return the time of one look-up, from the best of several rounds."""
    count = 500_000
    rounds = timeit.repeat("ring[key]", globals={"ring": ring, "key": KEY}, number=count, repeat=9)
    return min(rounds) / count * 1e9


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    with quorate.local() as client:
        group = client.group("cache")
        members = [group.join(f"cache-{number}") for number in range(MEMBERS)]
        with client.ring("cache") as live:
            while len(live) < len(members):
                time.sleep(0.01)
            bare, wrapped = nanoseconds(live.ring), nanoseconds(live)
    print(f"{MEMBERS} members: ring[key] {bare:.1f} ns, live[key] {wrapped:.1f} ns, {wrapped - bare:.1f} ns more")
