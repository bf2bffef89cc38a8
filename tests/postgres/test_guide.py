"""The guide and the benchmark work with a real database."""

import dataclasses
import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from package.pages import Page, Step, blocks
from quorate.testing.processes import reserve_port

pytestmark = pytest.mark.slow
TREE = Path(__file__).parents[2]
PAGES = [TREE / "docs" / name for name in ("guide/stores.md", "reference/postgresql.md")]
EXAMPLES = [
    block
    for page in PAGES
    for block in blocks(page.read_text(encoding="utf-8"))
    if "postgres/test_guide" in block.mark or not block.mark.startswith("not run:")  # other tests run the rest
]


@pytest.fixture
def page(postgres, url, tmp_path):
    """The reader's machine, with the program of the guide and an empty database."""
    postgres.sql("CREATE ROLE shop LOGIN CREATEDB PASSWORD 'secret'", "CREATE DATABASE shop")
    postgres.sql(r"\connect shop", *(block.text for block in EXAMPLES if block.language == "sql" and not block.mark))
    with Page(tmp_path, TREE, url, {"shop@db.example": f"shop:secret@127.0.0.1:{postgres.port}"}) as page:
        page.environment["PATH"] = page.environment["PATH"].replace(":", f":{postgres._programs}:", 1)
        run(page, "file: visits.py")
        yield page
    postgres.sql(*(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)" for name in ("shop", "restored")))
    postgres.sql("DROP ROLE IF EXISTS shop, shop_next")


def run(page, ending, count=None):
    """Run the first blocks whose comment has this ending."""
    chosen = [block for block in EXAMPLES if block.mark.endswith(ending)][:count]
    assert chosen
    for block in chosen:
        page.run(dataclasses.replace(block, mark="") if "test_guide" in block.mark else block, f"line {block.line}")


def shell(page, command, *output):
    page.shell(Step("", command, list(output)), checked=True)


def test_examples_work_as_shown(page):
    run(page, "runs it")


def test_second_role_works_with_the_rights_shown(postgres, page):
    run(page, "runs it", 1)
    [grants] = [block.text for block in EXAMPLES if block.mark == "once the tables exist"]
    postgres.sql(r"\connect shop", "CREATE ROLE shop_next LOGIN PASSWORD 'secret'", grants)
    shell(page, "QUORATE_APP_STORE=${QUORATE_APP_STORE/shop:/shop_next:} python visits.py", "3")


def test_cluster_and_database_are_restored_together(page):
    with reserve_port() as first, reserve_port() as second:
        old, new = (f"127.0.0.1:{port.getsockname()[1]}" for port in (first, second))
        shell(page, f"quorate serve --name a --listen {old} --data-dir old")
        shell(page, f"export QUORATE_URL=quorate://{old}")
        shell(page, "until quorate put greeting hello; do sleep 0.1; done")
        run(page, "runs it", 1)
        page.environment["QUORATE_URL"] = f"quorate://{old}"
        page.environment["QUORATE_APP_STORE"] = page.to_test_names("postgresql://shop@db.example/shop", "")
        shell(page, "quorate app run visits:app")
        shell(page, "until quorate app status visits; do sleep 0.1; done")
        run(page, "as the backup")
        shell(page, "quorate app call visits:app Page /home visit", "3")
        for machine, name in reversed(list(page.servers)):
            page.end(machine, name, signal.SIGTERM)

        shell(page, "quorate snapshot restore cluster.snapshot new --name a")
        shell(page, f"quorate serve --name a --listen {new} --data-dir new")
        shell(page, f"export QUORATE_URL=quorate://{new}")
        shell(page, "until quorate app status visits | grep 'no worker runs'; do sleep 0.5; done")
        run(page, "as the restore")
        shell(page, "quorate get greeting", "hello")
        shell(
            page, "QUORATE_APP_STORE=postgresql://shop@db.example/shop python visits.py 2>&1 | grep 'another cluster'"
        )


def test_benchmark_measures_every_row():
    command = [
        sys.executable,
        TREE / "bench/__main__.py",
        "app-stores",
        "--keys=1000",
        "--rounds=1",
        "--seconds=0.2",
        "--json",
    ]
    results = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert (len(results["calls"]), len(results["growth"])) == (4, 2)
