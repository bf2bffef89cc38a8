"""The files of examples/deploy have valid settings, and those that a new cluster needs to form and to keep running."""

from __future__ import annotations

import configparser
import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from cli.running import Command, fetch
from quorate import __version__

DEPLOY = Path(__file__).parents[2] / "examples" / "deploy"


def documents() -> dict[str, Any]:
    return {
        document["kind"]: document["spec"] for document in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    }


def test_all_files_name_the_image_of_this_version() -> None:
    text = "".join(path.read_text() for path in (DEPLOY / "Dockerfile", *DEPLOY.glob("*.yaml")))
    assert set(re.findall(r"example\.org/quorate:([^\s\"]+)", text)) == {__version__}
    chart = yaml.safe_load((DEPLOY / "chart/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__


def test_schema_of_the_chart_names_exactly_its_values() -> None:
    values = yaml.safe_load((DEPLOY / "chart/values.yaml").read_text())
    schema = json.loads((DEPLOY / "chart/values.schema.json").read_text())["properties"]
    # `helm upgrade --reuse-values` brings `selectors` along from an installed release.
    assert schema.keys() - {"global", "enabled", "selectors"} == values.keys()
    for name, section in values.items():
        if isinstance(section, dict):
            assert (schema[name]["properties"].keys(), schema[name]["additionalProperties"]) == (section.keys(), False)


def test_alerts_keep_namespaces_apart() -> None:
    groupings = re.findall(r"\b(?:sum|min|max|avg|count|group)\b( by \(\w+| ?\()", (DEPLOY / "alerts.yaml").read_text())
    assert set(groupings) == {" by (namespace"}


@pytest.mark.parametrize("name", sorted(path.name for path in DEPLOY.glob("kubernetes*.yaml")))
def test_pods_reserve_resources_and_are_not_restarted_for_being_slow_or_unready(name: str) -> None:
    *_, workload = yaml.safe_load_all((DEPLOY / name).read_text())
    [container] = workload["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["requests"].keys() == {"cpu", "memory"}
    for probe in container["startupProbe"], container["livenessProbe"]:
        assert probe["httpGet"]["path"] == "/live"
        assert probe["timeoutSeconds"] >= 5
        assert probe["periodSeconds"] * probe["failureThreshold"] >= 60


def test_kubernetes_starts_all_pods_together_and_publishes_their_addresses() -> None:
    manifests = documents()
    assert manifests["StatefulSet"]["podManagementPolicy"] == "Parallel"
    assert manifests["Service"]["publishNotReadyAddresses"] is True


@pytest.mark.parametrize("name", ["kubernetes-workers.yaml", "kubernetes-postgres.yaml"])
def test_network_policy_lets_workers_reach_each_other(name: str) -> None:
    manifests = {document["kind"]: document["spec"] for document in yaml.safe_load_all((DEPLOY / name).read_text())}
    policy, deployment = manifests["NetworkPolicy"], manifests["Deployment"]
    sources = {port["port"]: rule.get("from") for rule in policy["ingress"] for port in rule["ports"]}
    assert sources.keys() == {port["name"] for port in deployment["template"]["spec"]["containers"][0]["ports"]}
    selected, labels = policy["podSelector"]["matchLabels"], deployment["template"]["metadata"]["labels"]
    assert deployment["selector"]["matchLabels"].items() < selected.items() <= labels.items()
    assert {"podSelector": policy["podSelector"]} in sources["calls"]


def test_kubernetes_settings_start_a_node_that_answers_its_probes(tmp_path: Path) -> None:
    container = documents()["StatefulSet"]["template"]["spec"]["containers"][0]
    settings = {variable["name"]: variable["value"] for variable in container["env"] if "value" in variable}
    own = {
        "QUORATE_PEERS": "unix:a,unix:b,unix:c",
        "QUORATE_URL": "unix:a",
        "QUORATE_LISTEN": "unix:a",
        "QUORATE_DATA_DIR": "data",
        "QUORATE_HTTP": "unix:h",
        "QUORATE_SECRET": "cluster.key",
    }
    (tmp_path / "cluster.key").write_text(f"quorate1 cluster {64 * '5'}")
    assert set(own) <= set(settings)
    with Command(*container["command"][1:], cwd=tmp_path, **{**settings, **own}) as node:
        assert json.loads(node.line("started"))["peers"] == own["QUORATE_PEERS"]
        socket = str(tmp_path / "h")
        assert fetch(socket, container["livenessProbe"]["httpGet"]["path"])[0] == 200
        assert fetch(socket, container["readinessProbe"]["httpGet"]["path"])[0] == 503


def test_compose_has_the_election_timeouts_of_the_chart() -> None:
    command = yaml.safe_load((DEPLOY / "chart/values.yaml").read_text())["nodes"]["command"]
    node = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["node-a"]
    assert node["environment"]["QUORATE_RAFT"].split(",") == re.findall(r"--raft=(\S+)", " ".join(command))


def test_node_under_systemd_reads_the_secret_that_the_operator_edits() -> None:
    unit = (DEPLOY / "quorate.service").read_text()
    guide = (DEPLOY.parents[1] / "docs/guide/deploy.md").read_text()
    [(group, folder)] = re.findall(r"install -m 640 -g (\S+) cluster.key (\S+)", guide)
    assert f"\nEnvironment=QUORATE_SECRET={folder}cluster.key\n" in unit
    assert f"\nSupplementaryGroups={group}\n" in unit
    assert f"groupadd --system --force {group}\n" in guide


def test_systemd_restarts_a_failing_node_without_a_limit() -> None:
    unit = configparser.ConfigParser(interpolation=None, strict=False)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read(DEPLOY / "quorate.service")
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"
    assert unit["Service"]["Restart"] == "on-failure"
    assert unit["Service"]["TimeoutStartSec"] == "infinity"
