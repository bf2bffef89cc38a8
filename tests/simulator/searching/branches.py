"""Measures which branches of ``quorate.app`` a story reaches. This needs the package coverage."""

import time
from pathlib import Path
from typing import NamedTuple

import quorate.app
from app.support.interpreted import interpreted
from simulator.machines import seam
from simulator.playing import play, shortcuts

ROOT = Path(quorate.app.__file__).parent


class Reach(NamedTuple):
    """What one story reaches, and the processor time that it takes while it is measured."""

    jumps: dict
    """For each file below ``ROOT``, the pairs of lines that were executed one after the other."""
    seconds: float
    keeps_laws: bool

    @property
    def branches(self):
        return {(file, *jump) for file, jumps in self.jumps.items() for jump in jumps}


def new_coverage():
    import coverage

    return coverage.Coverage(None, branch=True, include=[f"{ROOT}/*"], config_file=False)


def measure(story):
    """Play a story in a child process, with the compiled modules of ``workflows/`` running from their source."""

    def play_measured():
        began = time.process_time()
        with measurement.collect():
            verdict = play.play(story)
        seconds, data = time.process_time() - began, measurement.get_data()
        jumps = {Path(path).relative_to(ROOT).as_posix(): data.arcs(path) for path in data.measured_files()}
        return Reach(jumps, seconds, not verdict.violations)

    measurement = new_coverage()
    shortcuts.warm_up()
    with interpreted():
        return seam.isolated(play_measured)
