"""The command `quorate`, with the DNS and the network that `processes.py` describes in the file `network`."""

import json
import os
import socket
import sys
from pathlib import Path

from quorate.__main__ import main
from quorate.node.autopilot import bootstrap, node, pilot, succession
from quorate.node.cluster import split_brain

look_up = socket.getaddrinfo


def look_up_name(host, *arguments, **options):
    network, name = json.loads(Path("network").read_text()), os.environ["NODE"]
    if host in network["unreachable"].get(name, ()):
        raise OSError("cut off")
    hosts = [host] if host != "nodes.test" else network["answers"].get(name)
    hosts = network["hosts"] if hosts is None else hosts
    if not hosts:
        raise socket.gaierror(socket.EAI_NONAME, "no such name")
    return [info for one in hosts for info in look_up(one, *arguments, **options)]


socket.getaddrinfo = look_up_name
node.PORT = int(os.environ["PORT"])
if Path("patient").exists():  # what is promised within these times must not depend on the speed of the machine
    bootstrap.SEARCH_SECONDS = pilot.HOLD_SECONDS = succession.CLAIM_SECONDS = 60.0
    split_brain.EMPTY_PAUSE_SECONDS = 0.0  # as if the pilot were slow, the guard looks for a second cluster first
if Path("watchful").exists():  # the guard also sees what lasts only a moment
    split_brain.PAUSE_SECONDS = 0.005
sys.exit(main())
