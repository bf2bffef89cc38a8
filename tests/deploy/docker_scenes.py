"""The scenes that need only Docker."""

from __future__ import annotations

import json
import re
import secrets

from deploy.box import PATIENCE, Box, until
from deploy.images import IMAGE, first_stage, remove_containers
from deploy.load import under_load

CURL = "nsenter --net=/run/netns/docker curl -fsSL -b /run/cookies -c /run/cookies"


def compose(box: Box) -> None:
    """Start compose.yaml, replace a node's volume, and take everything down and up again."""
    command = f"POSTGRES_PASSWORD={secrets.token_hex()} docker compose -f examples/deploy/compose.yaml"
    stage = {"build": {"additional_contexts": {"build": f"/w/state/{first_stage(IMAGE)}"}}}
    services = {name: stage for name in box.run(f"{command} config --services").split() if name != "postgres"}
    (box.state / "override.json").write_text(json.dumps({"services": services}))
    command += " -f /w/state/override.json"
    python = f"{command} exec -T node-a python"
    try:
        box.run(f"{command} up --build --wait")
        with under_load(box, python) as load:
            box.run(f"{command} rm --stop --force node-b; docker volume rm auction_node-b; {command} up --wait")
            box.run(f"docker restart auction-worker-1; {command} up --wait")
            box.run(f"{command} exec node-a quorate status")
        assert "Auction" in box.run(f"{command} exec postgres psql -U auction -c 'TABLE quorate.quorate_heads'")
        check_console(box, re.search(r"http://127.0.0.1:7490\S+", box.run(f"{command} logs console"))[0])
        # Some metrics come only from a supervisor of several workers.
        box.run(
            f"{command} run -d --name supervisor worker quorate app run auction:app --workers 2 --http 0.0.0.0:7480"
        )
        check_alert_metrics(box)
        box.run("docker stop supervisor; docker rm supervisor")
        box.run(f"{command} stop")
        assert set(box.run(f"{command} ps --all --format '{{{{.ExitCode}}}}'").split()) == {"0"}
        box.run(f"{command} down; {command} up --wait")
        with under_load(box, python, since=load.acknowledged):
            box.run(f"{command} exec node-a quorate status --verify")
    except BaseException:
        print(box.run(f"{command} ps --all; {command} logs --tail 20"))
        raise
    finally:
        remove_containers(box)


def check_console(box: Box, link: str) -> None:
    assert "<h1>auction</h1>" in box.run(f"{CURL} '{link}'")
    page = link.replace("/?", f"/component?app=auction&component=Auction&key={b'lot-0'.hex()}&")
    assert "ben" in box.run(f"{CURL} '{page}'")


def check_alert_metrics(box: Box) -> None:
    field = "{{.NetworkSettings.Networks.auction_default.IPAddress}}"
    addresses = box.run(f"docker inspect -f {field} auction-node-{{a,b,c}}-1 auction-worker-{{1,2}} supervisor").split()
    until(lambda: box.run(f"{CURL} {addresses[-1]}:7480/ready"), "the supervisor")
    metrics = "".join(box.run(f"{CURL} {address}:7480/metrics") for address in addresses)
    names = set(re.findall(r"quorate_\w+", box.run("cat examples/deploy/alerts.yaml")))
    unknown = {name for name in names if f"# TYPE {name.removesuffix('_bucket')} " not in metrics}
    assert not unknown, f"alerts.yaml uses unknown metrics: {unknown}"


def dockerfile(box: Box) -> None:
    """Build the Dockerfile with its compilation, and run nodes and a worker in the result."""
    box.run("docker build -f examples/deploy/Dockerfile -t compiled .", seconds=12 * PATIENCE)
    script = """
        quorate app run auction:app &
        until quorate app call auction:app Auction vase show; do sleep 1; done
        quorate app call auction:app Auction vase bid '{"bidder": "anna", "cents": 500}'
    """
    run = 'docker run --rm --network none -w /data -e PYTHONPATH=/app compiled quorate up -- sh -ec "$(cat)"'
    assert "anna" in box.run(run, script)


DOCKER_SCENES = {"compose": compose, "dockerfile": dockerfile}
