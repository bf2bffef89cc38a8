"""Only the port of a worker: ``listening_worker.py ADDRESS [CERTIFICATE_FILE]``. The input "fork" forks it."""

import asyncio
import os
import sys
import types
from pathlib import Path

from quorate.app.core.records.processes import process_id
from quorate.app.transport.encryption import Encryption
from quorate.app.transport.life_signs import LifeSigns
from quorate.app.transport.server import Server
from quorate.app.transport.stamps import Stamper


async def main(address, certificate=None):
    encryption = certificate and Encryption({1: Path(certificate).read_bytes()})
    stamper = Stamper(None)
    server = Server("app", b"secret", lambda _: types.SimpleNamespace(close=lambda: None), encryption, stamper)
    print(process_id(stamper.id), await server.start(address), LifeSigns().machine, flush=True)
    while await asyncio.to_thread(os.read, 0, 100) == b"fork\n":
        if os.fork() == 0:
            print("forked", flush=True)
            os.read(0, 1)
            os._exit(0)
    await server.stop()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
