"""URLs of other services: credentials stay secret, and the environment adds what a URL leaves out."""

from __future__ import annotations

import socket
import subprocess
import sys
import traceback

import pytest

import quorate
from backends.servers import Tls
from quorate.backends.environment import with_environment
from quorate.backends.urls import parse_service_url
from quorate.errors import ConfigError


@pytest.mark.parametrize(
    "start", ["etcd://", "consul://", "zookeeper://", "zk://", "quorate://", "etcd:", "etcd:/", ""]
)
def test_errors_never_show_a_password(start):
    urls = [f"{start}anna:XXX{mark}YYY@127.0.0.1:0/app" for mark in [*"/?#@:,; \n\udcff", "://", "?token=", ""]]
    urls += [f"{start}127.0.0.1:0?{option}" for option in ("password=XXX", "token=XXX&YYY", "password=XXX@YYY")]
    for url in urls:
        with pytest.raises(ConfigError) as caught:
            quorate.connect(url)
        shown = "".join(traceback.format_exception(caught.value)).upper()
        assert "XXX" not in shown
        assert "YYY" not in shown


@pytest.mark.parametrize("url", ["consul://secret@host", "consul://:secret@host", "etcd://anna:secret@host"])
def test_parsed_url_does_not_show_its_secret(url):
    assert "secret" not in repr(parse_service_url(url))


@pytest.mark.parametrize("scheme", ["etcd", "consul", "zookeeper", "postgresql"])
def test_password_may_look_like_an_option(scheme):
    url = parse_service_url(f"{scheme}://anna:mypassword==@host")
    assert "mypassword==" in (url.password or url.database.dsns[0])


def test_password_with_a_slash_gets_advice():
    with pytest.raises(ConfigError, match="write '/' as %2F"):
        parse_service_url("etcd://anna:a/b@host")
    assert parse_service_url("etcd://anna:12/secret@host").shown == "etcd://***@host"


@pytest.mark.parametrize("scheme", ["etcd", "consul", "zookeeper"])
def test_client_certificate_turns_tls_on(scheme, tmp_path):
    tls = Tls(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(30)
        url = f"{scheme}://anna:secret@127.0.0.1:{server.getsockname()[1]}?cert={tls.certificate}&key={tls.key}"
        with subprocess.Popen([sys.executable, "-m", "quorate", "get", "key", "--url", url]) as client:
            try:
                with server.accept()[0] as connection:
                    assert connection.recv(2) == b"\x16\x03"  # a TLS handshake
            finally:
                client.kill()


def test_prefix_with_a_leading_slash(caplog):
    assert parse_service_url("etcd://host?namespace=/billing").namespace == "/billing/"
    assert parse_service_url("zookeeper://host?namespace=/billing/").namespace == "billing/"
    assert parse_service_url("etcd://host//billing/").namespace == "billing/"  # where such URLs have stored their keys
    assert "?namespace=/PREFIX/" in caplog.text
    with pytest.raises(ConfigError, match="prefix twice"):
        parse_service_url("etcd://host/a?namespace=b")


def test_option_of_another_service_is_refused():
    with pytest.raises(ConfigError, match="unknown option 'catalog'"):
        parse_service_url("etcd://host?catalog=yes")


@pytest.mark.parametrize(
    ("url", "environ", "expected"),
    [
        ("etcd://h", {"ETCDCTL_USER": "anna:a:b"}, ("anna", "a:b", False)),
        ("etcd://h", {"ETCDCTL_USER": "a:b", "ETCDCTL_PASSWORD": "c"}, ("a:b", "c", False)),
        ("etcd://bob@h", {"ETCDCTL_PASSWORD": "c"}, ("bob", "c", False)),
        ("etcd://bob@h", {"ETCDCTL_USER": "anna:a"}, ("bob", None, False)),
        ("etcd://bob:b@h", {"ETCDCTL_USER": "anna:a", "ETCDCTL_CERT": "c"}, ("bob", "b", True)),
        ("etcd://h", {"ETCDCTL_USER": "", "CONSUL_HTTP_TOKEN": "t", "CONSUL_CACERT": "c"}, (None, None, False)),
        ("etcd://h", {"ETCDCTL_ENDPOINTS": "https://g:2379,https://h:2379"}, (None, None, True)),
        ("consul://h", {"CONSUL_HTTP_TOKEN": "t\n", "CONSUL_HTTP_SSL": "True"}, (None, "t", True)),
        ("consul://:own@h?tls=no", {"CONSUL_HTTP_TOKEN": "t", "CONSUL_CACERT": "c"}, ("", "own", False)),
        ("consul://h?ca=c", {"CONSUL_HTTP_SSL": "false"}, (None, None, True)),
        ("consul://h", {"CONSUL_CACERT": "c", "CONSUL_HTTP_ADDR": "http://h:8500"}, (None, None, False)),
        ("consul://h", {"CONSUL_CACERT": "c", "CONSUL_HTTP_ADDR": "http://other:8500"}, (None, None, True)),
    ],
)
def test_environment_adds_what_the_url_leaves_out(url, environ, expected):
    parsed = with_environment(parse_service_url(url), environ)
    assert (parsed.user, parsed.password, parsed.uses_tls) == expected


def test_token_file(tmp_path):
    url, environ = parse_service_url("consul://h"), {"CONSUL_HTTP_TOKEN_FILE": str(tmp_path / "token")}
    with pytest.raises(ConfigError, match="CONSUL_HTTP_TOKEN_FILE"):
        with_environment(url, environ)
    (tmp_path / "token").write_text("\ufeffsecret\r\n")
    assert with_environment(url, environ).password == "secret"
