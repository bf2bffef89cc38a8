"""The concepts, the tutorial, the guide and the deployment work with nothing but the URL of PostgreSQL."""

import dataclasses
import json
import signal
import subprocess
import urllib.request
from pathlib import Path

import pytest
import yaml

from cli.running import QUORATE, Command, fetch
from package.pages import Page, blocks
from polling import until
from postgres.ledger import PATIENCE
from postgres.test_guide import shell
from python_path import python_path

pytestmark = pytest.mark.slow
TREE = Path(__file__).parents[2]
CART = """
import asyncio
import quorate.app as q

app = q.App("carts")


@app.task(retry=q.Retry(attempts=5))
def send_receipt(cents: int) -> str:
    return f"receipt for {cents} cents"


@app.sharded()
class Cart(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self, cents: int) -> int:
        total = await self.state.get(int, default=0) + cents
        await self.state.put(total)
        return total


async def main():
    async with app.run():
        total = await Cart.at("anna").add(1290)
        run = await send_receipt.start(total)
        print(await run.result())


asyncio.run(main())
"""


def blocks_of(page):
    return list(blocks((TREE / page).read_text(encoding="utf-8")))


@pytest.fixture
def page(postgres, address, tmp_path):
    """The reader's machine, with an empty database whose pause after a restore is short."""
    postgres.sql("CREATE ROLE shop LOGIN CREATEDB PASSWORD 'secret'", "CREATE DATABASE shop OWNER shop")
    server = f"shop:secret@127.0.0.1:{postgres.port}"
    names = {"shop@db.example": server, "quorate://10.0.0.1:7400": f"{address}/{tmp_path.name}"}
    with Page(tmp_path, TREE, f"postgresql://{server}/shop", names) as page:
        page.environment["PATH"] = page.environment["PATH"].replace(":", f":{postgres._programs}:", 1)
        page.run(next(block for block in blocks_of("docs/guide/stores.md") if block.mark == "file: visits.py"), "")
        shell(page, 'quorate status --url "$QUORATE_URL?max_lease=10"', "postgresql ... at 127.0.0.1:...")
        yield page
    postgres.sql(*(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)" for name in ("shop", "restored")), "DROP ROLE shop")


def run(page, *endings):
    examples = blocks_of("docs/guide/stores.md") + blocks_of("docs/guide/backup.md")
    for ending in endings:
        [block] = [block for block in examples if "test_alone_guide" in block.mark and block.mark.endswith(ending)]
        page.run(dataclasses.replace(block, mark=""), f"line {block.line}")


def test_one_dump_restores_the_app(page):
    run(page, "runs it", "as the backup")
    shell(page, "python visits.py", "3")
    run(page, "as the restore")


def test_app_moves_from_nodes_and_back(page):
    shell(page, "export QUORATE_APP_STORE=$QUORATE_URL QUORATE_URL=quorate://10.0.0.1:7400")
    shell(page, "python visits.py; unset QUORATE_APP_STORE", "1")
    run(page, "to leave the nodes")
    shell(page, "python visits.py", "2")
    run(page, "to return")
    shell(page, "python visits.py", "3")


def test_concepts_and_commands(page):
    page.run(next(block for block in blocks_of("docs/guide/concepts.md") if ".candidate(" in block.text), "concepts")
    (page.machine("") / "cart.py").write_text(CART, encoding="utf-8")
    shell(page, "python cart.py", "receipt for 1290 cents")
    shell(page, "python cart.py", "receipt for 2580 cents")  # the cart was stored
    shell(page, "quorate elect primary -- echo leading", "...leading...")
    with Command("console", "--json", cwd=page.folder, QUORATE_URL=page.environment["QUORATE_URL"]) as console:
        link = json.loads(console.line("url"))["url"]
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        with browser.open(link, timeout=PATIENCE) as response:
            assert "carts" in response.read().decode()


def test_tutorial_from_its_workers_on(page):
    for block in blocks_of("docs/guide/tutorial.md"):
        if "$ quorate up" not in block.text:
            lines = (line for line in block.text.splitlines(keepends=True) if "export QUORATE_URL" not in line)
            page.run(dataclasses.replace(block, text="".join(lines)), f"line {block.line}")
    [(supervisor, _)] = page.servers.values()
    workers = subprocess.run(
        ["ps", "-ww", "-o", "args", "--ppid", str(supervisor.pid)], stdout=subprocess.PIPE, text=True
    )
    assert "sales:app" in workers.stdout
    assert "secret" not in workers.stdout
    assert page.end(*next(iter(page.servers)), signal.SIGINT) == 0


def test_deployment_starts_a_worker_that_becomes_ready(postgres, tmp_path):
    documents = yaml.safe_load_all((TREE / "examples/deploy/kubernetes-postgres.yaml").read_text(encoding="utf-8"))
    pod = next(document for document in documents if document["kind"] == "Deployment")["spec"]["template"]["spec"]
    assert all("emptyDir" in volume for volume in pod["volumes"])
    [container], socket = pod["containers"], tmp_path / "http"
    assert {variable["name"] for variable in container["env"]} == {"POD_IP", "QUORATE_URL"}
    own = {"0.0.0.0:7500": "127.0.0.1:0", "$(POD_IP)": "127.0.0.1", "0.0.0.0:7480": f"unix:{socket}"}
    options = [f"{name}={own.get(value, value)}" for name, value in (word.split("=") for word in container["args"])]
    environment = {"QUORATE_URL": postgres.limited_url(), "PYTHONPATH": python_path(TREE / "examples/auction")}
    with Command(*container["command"][1:], *options, cwd=tmp_path, **environment) as worker:
        worker.line("worker started")
        until(lambda: fetch(str(socket), container["readinessProbe"]["httpGet"]["path"])[0] == 200)


@pytest.mark.parametrize("workloads", ["registers,bank", "locks,elections"])
def test_torture_fails_over(workloads):
    options = f"--json --store postgres-alone --workloads {workloads} --faults promotion --minutes 0.1 --seed 1"
    report = json.loads(subprocess.run([*QUORATE, "torture", *options.split()], stdout=subprocess.PIPE).stdout)
    assert report["problems"] == []
    assert [fault["kind"] for fault in report["faults"]] == ["promotion"]
    assert all(load["ok"] for load in report["loads"])
