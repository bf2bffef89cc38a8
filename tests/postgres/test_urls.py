"""URLs and connection strings as other clients and providers write them."""

import asyncio
import contextlib
import ctypes
import ctypes.util
import random
import socket
import subprocess
from urllib.parse import parse_qsl, urlsplit

import pytest

from postgres.conftest import installed
from postgres.ledger import deposit, make_app
from quorate.errors import ConfigError, Unreachable
from quorate.testing import PostgresServer, run_app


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
        "supa=base-pooler.x&workaround=supabase-pooler.vercel&pool_mode=transaction&uselibpqcompat=true",
        "pool=5&checkout_timeout=5&reaping_frequency=10&encoding=unicode&prepared_statements=false",
        "pool_max_conns=10&pool_max_conn_lifetime=1h30m&default_query_exec_mode=simple_protocol",
        "pool_size=5&max_overflow=10&pool_pre_ping=true",
        "ApplicationName=shop&prepareThreshold=0&socketTimeout=0&targetServerType=primary&channelBinding=prefer",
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
        "host=/run/other", "port=1", "dbname=other", "user=other", "channelBinding=require", "sslMode=require",
        "tls=true", "sslfactory=org.example.Factory", "readOnly=true", "targetServerType=secondary", "currentSchema=a",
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


@pytest.mark.parametrize(
    "options", ["sslrootcert=system", "sslmode=require&sslrootcert=system", "sslmode=require&sslaccept=strict"]
)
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


def keywords(server):
    return f"host=127.0.0.1 port = {server.port} dbname=postgres user=postgres password='{server.password}'"


@pytest.mark.parametrize("form", ["keywords", "quoted", "jdbc", "sqlalchemy"])
def test_other_forms_name_the_same_database_as_the_url(postgres, url, form):
    schema = f"form_{form}"
    text = {
        "keywords": f"schema={schema} {keywords(postgres)}",
        "quoted": f'"schema={schema} {keywords(postgres)}"\n',
        "jdbc": f"jdbc:postgresql://127.0.0.1:{postgres.port}/postgres?user=postgres&password={postgres.password}&schema={schema}",
        "sqlalchemy": postgres.store_url(schema).replace("postgresql:", "postgresql+asyncpg:"),
    }[form]
    assert (deposit(text, postgres.store_url(schema)), deposit(postgres.store_url(schema), text)) == (1, 2)


def test_test_rig_takes_keywords(postgres):
    app, account = make_app()

    async def main(**options):
        async with run_app(app, **options):
            return await account("anna").deposit(1)

    assert asyncio.run(main(url=keywords(postgres))) == asyncio.run(main(store=keywords(postgres))) == 1


@pytest.mark.parametrize(
    ("text", "dsns"),
    [
        ("host=a,::1 port=1,2", ["a:1", "[::1]:2"]),
        ("host=a,b port=1", ["a:1", "b:1"]),
        ("host=/run/postgresql port=1", ["%2Frun%2Fpostgresql:1"]),
        ("host=a host=b port=''", ["b"]),
    ],
)
def test_keywords_name_hosts_as_in_libpq(text, dsns):
    from quorate.postgres.url import parse_url

    assert [urlsplit(dsn).netloc for dsn in parse_url(text).dsns] == dsns


def test_keywords_are_quoted_as_in_libpq():
    from quorate.postgres.url import parse_url

    class Option(ctypes.Structure):
        _fields_ = [(name, ctypes.c_char_p) for name in ("name", "variable", "default", "value", "label", "mark")]
        _fields_ += [("size", ctypes.c_int)]

    libpq = ctypes.CDLL(ctypes.util.find_library("pq") or pytest.skip("libpq is not installed"))
    libpq.PQconninfoParse.restype = ctypes.POINTER(Option)

    def theirs(text):
        if not (options := libpq.PQconninfoParse(text.encode(), None)):
            return None
        password = next(option.value or b"" for option in options if option.name == b"password")
        libpq.PQconninfoFree(options)
        return password.decode()

    def ours(text):
        with contextlib.suppress(ConfigError):
            return dict(parse_qsl(urlsplit(parse_url(text).dsns[0]).query)).get("password", "")

    rng = random.Random(0)
    for _ in range(2000):
        value = "".join(rng.choices([*"''\\\\  \t\"a%+&@#é\xa0", " user=a"], k=rng.randrange(7)))
        text = f"host=db password{rng.choice(['=', ' = '])}{value}"
        if "\xa0user" not in text:
            assert ours(text) == theirs(text), text


def test_jdbc_demands_a_valid_certificate_with_ssl(encrypting, monkeypatch, tmp_path):
    url, certificate = encrypting
    parts = urlsplit(url)
    jdbc = f"jdbc:postgresql://localhost:{parts.port}/postgres?user=postgres&password={parts.password}&ssl=true"
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(ConfigError, match="root certificate"):
        fetch(jdbc)
    with pytest.raises(Unreachable, match="certificate verify failed"):
        fetch(f"{jdbc}&sslfactory=org.postgresql.ssl.DefaultJavaSSLFactory")
    with pytest.raises(Unreachable, match="certificate verify failed"):
        fetch(f"{jdbc.replace('localhost', '127.0.0.1')}&sslrootcert={certificate}")
    assert fetch(f"{jdbc}&sslrootcert={certificate}") is True
    assert fetch(f"{jdbc}&sslfactory=org.postgresql.ssl.NonValidatingFactory") is True


@pytest.mark.parametrize(
    ("variable", "value", "override"),
    [
        ("PGCHANNELBINDING", "require", "channel_binding=prefer"),
        ("PGGSSENCMODE", "require", "gssencmode="),
        ("PGREQUIREAUTH", "scram-sha-256", "require_auth="),
        ("PGREQUIREPEER", "postgres", "requirepeer="),
        ("PGSSLCERTMODE", "disable", "sslcertmode="),
        ("PGSSLCRLDIR", "/etc/revoked", "sslcrldir="),
        ("PGHOSTADDR", "127.0.0.1", None),
    ],
)
def test_security_setting_in_the_environment_is_not_ignored(monkeypatch, variable, value, override):
    from quorate.postgres.url import parse_url

    monkeypatch.setenv(variable, value)
    with pytest.raises(ConfigError, match=f"cannot enforce {variable}"):
        parse_url("postgresql://db/shop")
    if override is not None:
        assert parse_url(f"postgresql://db/shop?{override}").dsns == ("postgresql://db/shop?application_name=quorate",)


def test_security_setting_in_the_service_file_is_not_ignored(monkeypatch, tmp_path):
    from quorate.postgres.url import parse_url

    (tmp_path / "services").write_text("[shop]\nchannel_binding=require\n[other]\nchannel_binding=prefer\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    parse_url("postgresql://db/shop?service=other")
    with pytest.raises(ConfigError, match="cannot enforce channel_binding in the service file"):
        parse_url("postgresql://db/shop?service=shop")
    monkeypatch.setenv("PGSERVICE", "other")
    assert "service=other" in parse_url("postgresql://db/shop").dsns[0]  # asyncpg would ignore its sslmode
    assert "service" not in parse_url("postgresql://db/shop?service=").dsns[0]
    (tmp_path / "services").write_text("password=secret\n")
    with pytest.raises(ConfigError, match="invalid service file") as refusal:
        parse_url("postgresql://db/shop?service=shop")
    assert "secret" not in str(refusal.value).replace(str(tmp_path), "")


@pytest.mark.parametrize(
    ("variable", "value", "mode"), [("PGREQUIRESSL", "1", "require"), ("PGSSLROOTCERT", "system", "verify-full")]
)
def test_environment_can_require_tls_as_in_libpq(monkeypatch, variable, value, mode):
    from quorate.postgres.url import parse_url

    monkeypatch.setenv(variable, value)
    assert f"sslmode={mode}" in parse_url("postgresql://db/shop").dsns[0]


def test_advice_for_channel_binding_makes_neons_url_verify_the_server():
    from quorate.postgres.url import parse_url

    neon = "postgresql://alex:secret@ep-a1-pooler.neon.example/shop?sslmode=require&channel_binding=require"
    with pytest.raises(ConfigError, match=r"channel_binding.*replace it with sslrootcert=system"):
        parse_url(neon)
    assert "sslmode=verify-full" in parse_url(neon.replace("channel_binding=require", "sslrootcert=system")).dsns[0]


@pytest.mark.parametrize(("name", "value"), [("password", "abc'"), ("options", '-csearch_path="shop"')])
def test_last_option_of_a_store_keeps_its_quotation_mark(name, value):
    from quorate.postgres.url import parse_url

    [dsn] = parse_url(f"postgresql://anna@127.0.0.1/shop?{name}={value}").dsns
    assert dict(parse_qsl(urlsplit(dsn).query))[name] == value


def test_host_option_may_be_an_ipv6_address_without_brackets():
    from quorate.postgres.url import parse_url

    url = parse_url("postgresql://?host=%3A%3A1&port=6")  # this is what Django's HOST becomes
    assert (url.hosts, "host=%5B%3A%3A1%5D" in url.dsns[0]) == ((("::1", 6),), True)
    assert parse_url("postgresql://?host=::1,fe80::2&port=6").hosts == (("::1", 6), ("fe80::2", 6))
