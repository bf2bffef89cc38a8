"""URLs as libpq, SQLAlchemy, Prisma and providers write them."""

import asyncio
import contextlib
import socket
import subprocess

import pytest

from postgres.conftest import installed
from quorate.errors import ConfigError, Unreachable
from quorate.testing import PostgresServer


def fetch(url, query="SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"):
    from quorate.postgres.database import Database
    from quorate.postgres.url import parse_url

    async def main():
        with contextlib.closing(Database(parse_url(url))) as database:
            return (await database.fetch(query))[0][0]

    return asyncio.run(main())


@pytest.fixture(scope="module")
def encrypting():
    """A server with a certificate for localhost, and the file of that certificate."""
    with installed(PostgresServer, {"fsync": "off"}) as server:
        command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost"
        command += " -keyout server.key -out server.crt"
        subprocess.run(
            command.split(), cwd=server.directory / "data", check=True, capture_output=True, **server._account
        )
        server.sql("ALTER SYSTEM SET ssl = on")
        server.restart()
        yield server.url.replace("127.0.0.1", "localhost"), server.directory / "data/server.crt"


@pytest.mark.parametrize("through", ["postgres", "pgbouncer"])
@pytest.mark.parametrize(
    "options",
    [
        "channel_binding=prefer&gssencmode=disable&sslcompression=0&sslsni=1&client_encoding=latin1",
        "keepalives=1&keepalives_idle=20&keepalives_interval=5&keepalives_count=3&tcp_user_timeout=9000",
        "connect_timeout=0&fallback_application_name=shop&load_balance_hosts=random&target_session_attrs=read-write",
        "prepared_statement_cache_size=0&ssl=prefer&async_fallback=true",
        "pgbouncer=true&connection_limit=1&pool_timeout=20&socket_timeout=30&statement_cache_size=0&schema=public",
    ],
)
def test_options_of_other_clients_are_accepted(through, options, request):
    assert fetch(f"{request.getfixturevalue(through).url}?{options}", "SELECT '鍵'") == "鍵"


@pytest.mark.parametrize("through", ["postgres", "pgbouncer"])
@pytest.mark.parametrize(
    "option",
    [
        "channel_binding=require", "gssencmode=require", "require_auth=scram-sha-256", "requirepeer=postgres",
        "sslidentity=client.p12", "sslcrldir=lists", "hostaddr=127.0.0.1", "ssl=perhaps", "keepalives=often",
        "sslrootcert=missing.crt&sslmode=require", "no_such_option=1", "shared_buffers=1GB",
        "host=/run/other", "port=1", "dbname=other", "user=other",
    ],
)  # fmt: skip
def test_option_that_cannot_be_honored_is_named(through, option, request):
    with pytest.raises(ConfigError, match=f"invalid.*{option.partition('=')[0]}"):
        fetch(f"{request.getfixturevalue(through).url}?{option}")


@pytest.mark.parametrize("options", ["ssl=true", "ssl=require", "requiressl=1", "ssl=true&sslmode=disable"])
def test_demand_for_encryption_is_kept(postgres, encrypting, options):
    assert fetch(f"{encrypting[0]}?{options}") is True
    with pytest.raises(Unreachable, match="SSL"):
        fetch(f"{postgres.url}?{options}")


@pytest.mark.parametrize("options", ["sslrootcert=system", "sslmode=require&sslaccept=strict"])
def test_demand_for_a_trusted_certificate_is_kept(encrypting, options, monkeypatch):
    url, certificate = encrypting
    with pytest.raises(Unreachable, match="certificate verify failed"):
        fetch(f"{url}?{options}")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    assert fetch(f"{url}?{options}") is True
    with pytest.raises(Unreachable, match="certificate verify failed"):
        fetch(f"{url.replace('localhost', '127.0.0.1')}?{options}")


def test_prisma_names_the_authority_sslcert(encrypting):
    url, certificate = encrypting
    assert fetch(f"{url}?sslaccept=strict&sslcert={certificate}") is True


def test_keepalives_reach_the_socket(postgres):
    from quorate.postgres.pool import Pool
    from quorate.postgres.url import parse_url

    async def main():
        connection = await Pool(parse_url(f"{postgres.url}?keepalives_idle=17")).acquire()
        stream = connection.driver._transport.get_extra_info("socket")
        assert stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 17
        await connection.driver.close()

    asyncio.run(main())
