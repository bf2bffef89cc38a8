"""The patches of asyncpg, which use its private parts."""

import subprocess
import sys

import asyncpg

from quorate.testing.postgres import PostgresServer

PROGRAM = """
import hashlib, sys
import quorate
from quorate.engine import fork_delay

def report(*arguments, hash_password=hashlib.pbkdf2_hmac):
    print("delays" if fork_delay._delaying else "allows")
    return hash_password(*arguments)

hashlib.pbkdf2_hmac = report
quorate.connect(sys.argv[1]).put("key", b"")
"""


def test_hashing_of_the_password_delays_forks():
    with PostgresServer({"fsync": "off"}) as server:
        server.sql(f"SET password_encryption = 'scram-sha-256'; ALTER ROLE postgres PASSWORD '{server.password}'")
        output = subprocess.check_output([sys.executable, "-c", PROGRAM, server.url], text=True, timeout=100)
    assert "allows" not in output
    assert "delays" in output or asyncpg.__version__ < "0.32"  # earlier ones hash with the GIL
