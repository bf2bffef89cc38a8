"""The ways to copy a running deployment. Each returns the original's URL, and a function that returns a copy's URL."""

import contextlib
import secrets
import shutil
import subprocess
import urllib.request

from backends.servers import CONSUL, ETCD
from backends.setups import cluster_of
from cli.running import QUORATE
from polling import until
from quorate.errors import Rejected
from quorate.testing import PostgresServer, ProcessCluster

SHORT_PAUSE = "max_lease=5"
"""A copy gives no slot a new owner for this long."""


def database(postgres, name, dump=None):
    """Create a database anew, and return its URL."""
    postgres.sql(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)", f"CREATE DATABASE {name}")
    url = postgres.url.removesuffix("postgres") + name
    if dump is not None:
        subprocess.run([postgres._programs / "pg_restore", "--single-transaction", "-d", url], input=dump, check=True)
    return url


def dump_of(postgres, url):
    return subprocess.run([postgres._programs / "pg_dump", "-Fc", url], stdout=subprocess.PIPE, check=True).stdout


def dump(stack, postgres, folder):
    url = database(postgres, "production")
    return f"{url}?{SHORT_PAUSE}", lambda: database(postgres, "staging", dump_of(postgres, url))


def other_schema(stack, postgres, folder):
    schema = f"production_{secrets.token_hex(4)}"

    def copy():
        script = subprocess.check_output([postgres._programs / "pg_dump", "-n", schema, postgres.url], text=True)
        restore = [postgres._programs / "psql", "-v", "ON_ERROR_STOP=1", postgres.url]
        subprocess.check_output(restore, input=script.replace(schema, f"{schema}_copy"), text=True)
        return postgres.store_url(f"{schema}_copy")

    return f"{postgres.store_url(schema)}&{SHORT_PAUSE}", copy


def template(stack, postgres, folder):
    url = database(postgres, "production")

    def try_to_copy():
        postgres.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'production'")
        with contextlib.suppress(Rejected):  # a connection was being opened
            return postgres.sql("CREATE DATABASE staging TEMPLATE production", "SELECT 1")

    def copy():
        postgres.sql(
            "DROP DATABASE IF EXISTS staging WITH (FORCE)", "ALTER DATABASE production ALLOW_CONNECTIONS false"
        )
        until(try_to_copy)
        postgres.sql("ALTER DATABASE production ALLOW_CONNECTIONS true")
        return url.replace("/production", "/staging")

    return f"{url}?{SHORT_PAUSE}", copy


class Clone(PostgresServer):
    """A server on a copy of another one's files. It has the same system identifier, timeline and object ids."""

    def __init__(self, original):
        super().__init__({"fsync": "off"})
        self.password, self._primary = original.password, original

    def _copy(self, primary):
        super()._copy(primary)
        (self.directory / "data" / "standby.signal").unlink()


def database_files(stack, postgres, folder):
    url = f"{postgres.store_url()}&{SHORT_PAUSE}"
    return url, lambda: url.replace(f":{postgres.port}/", f":{stack.enter_context(Clone(postgres)).port}/")


def promoted_standby(stack, postgres, folder):
    url = f"{postgres.store_url()}&{SHORT_PAUSE}"

    def copy():
        standby = stack.enter_context(postgres.standby())
        standby.promote()
        return url.replace(f":{postgres.port}/", f":{standby.port}/")

    return url, copy


def node_backup(stack, postgres, folder):
    url = stack.enter_context(ProcessCluster(1, durability="memory")).url

    def copy():
        subprocess.check_output([*QUORATE, "snapshot", "save", "--url", url, folder / "backup"])
        (folder / "copy").mkdir()
        subprocess.check_output([*QUORATE, "snapshot", "restore", folder / "backup", folder / "copy/a", "--name", "a"])
        return stack.enter_context(ProcessCluster(1, directory=folder / "copy")).url

    return url, copy


def node_files(stack, postgres, folder):
    cluster = stack.enter_context(ProcessCluster(1, directory=folder / "original"))

    def copy():
        cluster.pause("a")
        shutil.copytree(folder / "original", folder / "copy")
        cluster.resume("a")
        return stack.enter_context(ProcessCluster(1, directory=folder / "copy")).url

    return cluster.url, copy


def _two_servers(stack, service):
    return [stack.enter_context(cluster_of(service)).members[0] for _ in range(2)]


def _service_files(stack, service):
    original, other = _two_servers(stack, service)

    def copy():
        other.kill()
        shutil.rmtree(other.folder / "data")
        original.pause()
        shutil.copytree(original.folder / "data", other.folder / "data")
        original.resume()
        other.cluster.start()
        return other.cluster.url

    return original.cluster.url, copy


def etcd_files(stack, postgres, folder):
    return _service_files(stack, ETCD)


def zookeeper_files(stack, postgres, folder):
    return _service_files(stack, "zookeeper-3.9")


def consul_snapshot(stack, postgres, folder):
    original, other = _two_servers(stack, CONSUL)

    def copy():
        web = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with web.open(f"http://{original.address}/v1/snapshot") as snapshot:
            restore = urllib.request.Request(f"http://{other.address}/v1/snapshot", snapshot.read(), method="PUT")
        web.open(restore).close()
        return other.cluster.url

    return original.cluster.url, copy
