"""A client process that holds a session: ``python holder.py ADDRESS TTL``.

It prints the session's number. The line ``leave`` on its standard input closes the
connection without ending the session, and the process keeps running.
"""

from __future__ import annotations

import os
import struct
import sys

from quorate._process.system import USES_LINUX
from quorate.client._client import NativeClient
from quorate.node._node import own_birth
from quorate.store import commands
from quorate.store.views import Result


def main() -> None:
    address, ttl = sys.argv[1:]
    assert own_birth() or not USES_LINUX
    with NativeClient(address, follow=False) as remote:
        opening = commands.session_open(os.urandom(16), int(float(ttl) * 1000))
        result = Result.decode(remote.propose(opening, 20.0).wait()[1] or b"")
        renewed = remote.ask(6, struct.pack("<HQ", 1, result.number), 20.0).wait()[1]
        assert renewed == b"\0", renewed
        print(result.number, flush=True)
        sys.stdin.readline()
    print("left", flush=True)
    sys.stdin.readline()


if __name__ == "__main__":
    main()
