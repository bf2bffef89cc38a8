"""PostgreSQL as teams run it. Each set-up yields the URL of a new store, and a function that causes its usual fault."""

import asyncio
import contextlib
import socket
import subprocess

import quorate
from postgres.ledger import PATIENCE
from postgres.proxy import Firewall


def role_of(store):
    """Return the name of a limited role, which is also that of its schema."""
    return store.partition("schema=")[2].partition("&")[0]


def connect(url):
    return quorate.connect(url, timeout=PATIENCE)


def vanish(client):
    """Let a client fall silent without ending its sessions, as if its process were killed."""
    client._core.backend.service.close()


def dump(server, schema, path):
    subprocess.run(
        [server._programs / "pg_dump", "-Fc", f"--schema={schema}", f"--file={path}", server.url], check=True
    )


def restore(server, schema, path):
    """Replace a schema by its dump."""
    server.sql(f"DROP SCHEMA IF EXISTS {schema} CASCADE")
    subprocess.run([server._programs / "pg_restore", f"--dbname={server.url}", path], check=True)


@contextlib.contextmanager
def silent_host():
    """Yield an address that accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0), backlog=128) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@contextlib.asynccontextmanager
async def synchronous_standby(fixture):
    pair = fixture("synchronous")
    yield pair.with_both_hosts(pair.primary.limited_url()), lambda: asyncio.to_thread(pair.fail_over)


@contextlib.asynccontextmanager
async def asynchronous_standby(fixture):
    pair = fixture("asynchronous")

    def switch_over():
        pair.primary.stop()  # a clean stop sends the standby everything
        pair.fail_over()

    store = pair.with_both_hosts(pair.primary.limited_url())
    pair.catch_up()
    yield store, lambda: asyncio.to_thread(switch_over)


@contextlib.asynccontextmanager
async def several_hosts(fixture):
    """A silent host and a standby come before the primary."""
    postgres, standby = fixture("postgres"), fixture("standby")
    fixture("monkeypatch").setattr("quorate.postgres.pool.NEXT_HOST_SECONDS", 0.05)
    with silent_host() as silent:
        store = postgres.limited_url().replace("@", f"@{silent},127.0.0.1:{standby.port},")
        yield f"{store}&connect_timeout=600", lambda: asyncio.to_thread(postgres.restart)


@contextlib.asynccontextmanager
async def silent_network(fixture):
    postgres = fixture("postgres")
    fixture("monkeypatch").setattr("quorate.postgres.pool.ANSWER_SECONDS", 0.2)
    async with Firewall(postgres, postgres.limited_url()) as firewall:

        async def forget():
            firewall.forget()

        yield f"{firewall.url}&timeout=5", forget


@contextlib.asynccontextmanager
async def limited_role(fixture):
    """The role has one schema, two connections and timeouts."""
    postgres = fixture("postgres")
    store = postgres.limited_url()
    role = role_of(store)
    settings = ("statement_timeout = '30s'", "idle_in_transaction_session_timeout = '30s'", "search_path = ''")
    postgres.sql(f"ALTER ROLE {role} CONNECTION LIMIT 2", *(f"ALTER ROLE {role} SET {line}" for line in settings))
    disconnect = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'"
    yield store, lambda: asyncio.to_thread(postgres.sql, disconnect)


SETUPS = [synchronous_standby, asynchronous_standby, several_hosts, silent_network, limited_role]
