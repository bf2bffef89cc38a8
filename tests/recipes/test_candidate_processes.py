"""Candidates in real processes, under kills, pauses, partitions and outages."""

from __future__ import annotations

import itertools
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from quorate.testing import ProcessCluster
from quorate.testing.torture.proxy import CLIENT, Network
from recipes.waiting import until

LEASE = 1.0
CANDIDATE = f"""
import os, sys, time
import quorate

def note(event, token=0, before=0, after=0):
    os.write(1, f"{{os.getpid()}} {{event}} {{token}} {{before}} {{after}}\\n".encode())

election = quorate.connect(sys.argv[1]).election("e", lease={LEASE}, full_lease=sys.argv[2] == "True")
candidate = election.candidate(on_elected=lambda term: note("elected"), on_deposed=lambda: note("deposed"))
while True:
    before, term, after = time.monotonic(), candidate.term, time.monotonic()
    if term:
        note("leads", term.token, before, after)
    time.sleep(0.005)
"""


@pytest.mark.slow
@pytest.mark.parametrize("full_lease", [False, True])
def test_leader_always_returns_and_terms_never_overlap(tmp_path: Path, full_lease: bool) -> None:
    log = tmp_path / "log"
    with ProcessCluster(1) as cluster, closing(Network(0)) as network, log.open("ab") as output, ExitStack() as stack:
        processes = {}

        def start() -> None:
            link = f"link-{len(processes)}"
            url = f"quorate://{network.open(link, len(processes), cluster.members['a'])}?follow=no"
            process = subprocess.Popen([sys.executable, "-c", CANDIDATE, url, str(full_lease)], stdout=output)
            stack.enter_context(process)
            stack.callback(process.kill)
            processes[str(process.pid)] = process, link

        def notes() -> list[list[str]]:
            return [line.split() for line in log.read_text().split("\n")[:-1]]

        def callbacks(pid: str) -> list[str]:
            return [note[1] for note in notes() if note[0] == pid and note[1] != "leads"]

        def leader(other_than: str = "") -> str:
            now = time.monotonic()
            return until(lambda: [note[0] for note in notes() if float(note[3]) > now and note[0] != other_than])[-1]

        def until_deposed(pid: str) -> None:
            until(lambda: callbacks(pid)[-1:] == ["deposed"])

        start()
        start()  # only two, so the victim of one fault has to take over after the next
        for fault in ("pause", "partition", "kill", "outage") * 2:
            pid = leader()
            process, link = processes[pid]
            if fault == "pause":
                process.send_signal(signal.SIGSTOP)
                leader(other_than=pid)
                process.send_signal(signal.SIGCONT)
            elif fault == "partition":
                network.set([(CLIENT, link), (link, CLIENT)], cut=True)
                leader(other_than=pid)
                until_deposed(pid)
                network.mend()
            elif fault == "kill":
                process.kill()
                leader(other_than=pid)
                start()
            else:
                cluster.kill("a")
                until_deposed(pid)
                time.sleep(2 * LEASE)  # the length of the outage
                cluster.restart("a")
        leader()

    sightings = [(int(note[2]), float(note[3]), float(note[4])) for note in notes() if note[1] == "leads"]
    terms = [list(group) for _, group in itertools.groupby(sorted(sightings), lambda sighting: sighting[0])]
    assert len(terms) >= 9
    for earlier, later in itertools.pairwise(terms):
        assert earlier[-1][1] < later[0][2]
    for pid in processes:
        assert set(callbacks(pid)[::2]) <= {"elected"}
        assert set(callbacks(pid)[1::2]) <= {"deposed"}
