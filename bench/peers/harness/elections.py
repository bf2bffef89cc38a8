"""The time from a leader's failure to the next write, with default and with equal election timeouts.

Each configuration runs alone. In each round its leader is killed and restarted, and the next one is paused and resumed.
`python -m bench peers --list` says how to install the systems.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path

from common.output import machine, spread, table
from common.private_network import isolate_network
from peers.harness.contract import ASK_SECONDS, Peer
from peers.harness.members import Deployment, PeerFailed
from peers.harness.rows import ROWS
from peers.harness.runner import installed, log, select
from peers.systems import BY_ELECTION_TIMEOUT
from peers.systems.quorate import Quorate

FAULTS = select(["killed", "paused"], ROWS, "row")
CLUSTERS_MAX = 3
METHOD = f"""\
Medians of the rounds, and their range. The client is connected to one follower. From the failure on, it starts a put
there every {1e3 * ASK_SECONDS:g} ms without waiting for the earlier ones, and the first acknowledgment ends the time.
An application that is connected to the failed leader also waits until its library notices that.

The timeout is the shortest silence after which a follower gives up on its leader. These things cannot be set equal:

- Quorate, etcd and Consul add a random time to it, and so does PySyncObj (by default up to a second). ZooKeeper adds
  none, but its election waits 200 ms for better votes. Its default is that of its sample configuration.
- Consul allows no timeout below a second, so compare it with Quorate and etcd at 1 s.
- Quorate and ZooKeeper notice the closed connections of a killed leader. The others wait for the timeout.
- PySyncObj writes nothing to disk, and its client is the follower's own process."""


def measure(peer: Peer, options: argparse.Namespace) -> tuple[list[list[float]], list[str]]:
    """Return the seconds of each fault in each round, and the errors after which a new cluster was started."""
    rounds: list[list[float]] = []
    errors: list[str] = []
    end = time.monotonic() + options.seconds
    while len(rounds) < options.rounds:
        if len(errors) == CLUSTERS_MAX:
            raise SystemExit(f"cannot measure {peer.name}: see the errors above, and stop other work on this machine")
        try:
            with (
                tempfile.TemporaryDirectory(dir=options.dir) as folder,
                Deployment(peer, Path(folder, peer.name).resolve()) as deployment,
            ):
                while len(rounds) < options.rounds or time.monotonic() < end:
                    rounds.append([figures["p50"] for fault in FAULTS if (figures := fault.measure(deployment, 0))])
                    log(f"{time.strftime('%X')} {peer.name}: {', '.join(f'{one:.3f} s' for one in rounds[-1])}")
        except PeerFailed as error:
            errors.append(f"A round of {peer.name} failed, and is left out: {error}")
            log(errors[-1])
    return rounds, errors


def main() -> None:
    choices = list(BY_ELECTION_TIMEOUT.values())
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", nargs="+", default=[], metavar="NAME", help=", ".join(one.name for one in choices))
    parser.add_argument("--rounds", type=int, default=3, help="the fewest rounds of a configuration (default: 3)")
    parser.add_argument("--seconds", type=float, default=15.0, help="start more rounds for this long (default: 15)")
    parser.add_argument("--dir", help="where the members write (default: a temporary folder)")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"invalid --rounds {options.rounds}: expected a positive number")
    peers = select(options.peers, choices, "peer")
    if not all(isinstance(peer, Quorate) for peer in peers):
        isolate_network()
    if installed(peers) != peers:
        raise SystemExit("some systems are not installed: see above for how to get them, or choose others with --peers")
    print(machine(options.dir), end="\n\n", flush=True)
    lines, setups, notes = [], [], [METHOD]
    for title, peer in BY_ELECTION_TIMEOUT.items():
        if peer in peers:
            rounds, errors = measure(peer, options)
            cells = [spread((1e3 * seconds for seconds in times), unit="ms") for times in zip(*rounds, strict=True)]
            lines.append([title, *cells])
            setups.append([title, str(len(rounds)), peer.version(), peer.via])
            notes += errors
    print(table(["election timeout", *(fault.title for fault in FAULTS)], lines), end="\n\n")
    print(table(["", "rounds", "version", "settings"], setups), *notes, sep="\n\n")
