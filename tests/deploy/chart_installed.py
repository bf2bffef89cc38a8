"""The chart under the real API server, controllers and scheduler. The tests play the kubelets, so no container runs.

tests/nightly/deploy_files starts the servers, sets KUBECONFIG, and runs these tests.
"""

import itertools
import json
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest

from deploy.chart_rendered import CHART, template

LAST_CHART = Path(__file__).parent / "e1bbf8d9" / "quorate-0.10.0.tgz"
SHOP = "--set=image=image,workers.app=shop:app,workers.replicas=2"
PATIENCE = 300
ZONE = "topology.kubernetes.io/zone"

numbers = itertools.count(1)


def run(*command, text=None):
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout


def create(kind, name, labels=None, **fields):
    item = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": labels}, **fields}
    run("kubectl", "create", "-f", "-", text=json.dumps(item))


def get(kinds):
    return json.loads(run("kubectl", "get", kinds, "-o", "json"))["items"]


def add_machine(name, processors=8, zone=None):
    room = {"cpu": processors, "memory": f"{4 * processors}Gi", "pods": 100}
    labels = {"kubernetes.io/hostname": name} | ({ZONE: zone} if zone else {})
    create("Node", name, labels, status={"capacity": room, "allocatable": room})


def install(chart, *options, release="store"):
    return run("helm", "upgrade", "--install", release, chart, *options)


def refusal(*options):
    result = subprocess.run(["helm", "upgrade", "store", CHART, *options], capture_output=True, text=True)
    assert result.returncode == 1, result.stdout
    return result.stderr


def secret():
    return run("kubectl", "get", "secret", "store", "-o", "jsonpath={.data}")


def identities(kinds):
    return {(item["kind"], item["metadata"]["name"], item["metadata"]["uid"]) for item in get(kinds)}


def is_rolled_out(workload):
    status = workload["status"]
    counts = {status.get(field) for field in ("replicas", "updatedReplicas", "readyReplicas")}
    is_observed = status.get("observedGeneration") == workload["metadata"]["generation"]
    return is_observed and counts == {workload["spec"]["replicas"]}


def play_kubelets(check=lambda: None):
    """Start and end pods until all rollouts are complete. Call ``check`` in each state on the way."""
    deadline = time.monotonic() + PATIENCE
    while True:
        is_done = all(map(is_rolled_out, get("statefulsets,deployments")))
        check()
        for pod in get("pods"):
            name = pod["metadata"]["name"]
            if "deletionTimestamp" in pod["metadata"]:
                run("kubectl", "delete", "pod", name, "--force", "--wait=false")
                is_done = False
            elif pod["spec"].get("nodeName") and pod["status"]["phase"] == "Pending":
                ready = {"type": "Ready", "status": "True"}
                status = {"phase": "Running", "podIP": f"10.2.0.{next(numbers)}", "conditions": [ready]}
                run("kubectl", "patch", "pod", name, "--subresource=status", "-p", json.dumps({"status": status}))
        if is_done:
            return
        assert time.monotonic() < deadline, run("kubectl", "get", "pods,events")
        time.sleep(0.1)


def is_pod_of(pod, workload):
    return "ownerReferences" in pod["metadata"] and pod["metadata"]["labels"]["app"] == workload


def selections():
    """For each selector of the release, yield the names of the pods that it is meant for, and of those it matches."""
    pods = get("pods")
    for item in get("services,poddisruptionbudgets,networkpolicies"):
        name, spec = item["metadata"]["name"], item["spec"]
        selector = spec.get("podSelector") or spec["selector"]
        sources = [spec["ingress"][0]["from"][0]["podSelector"]] if "ingress" in spec else []
        for labels in (source.get("matchLabels", source) for source in (selector, *sources)):
            selected = {pod["metadata"]["name"] for pod in pods if labels.items() <= pod["metadata"]["labels"].items()}
            own = {pod["metadata"]["name"] for pod in pods if is_pod_of(pod, name)}
            yield own, selected


def check_all_are_selected():
    pairs = list(selections())
    assert len(pairs) == 5
    assert all(own <= selected for own, selected in pairs), pairs


def placement(app):
    return Counter(pod["spec"]["nodeName"] for pod in get("pods") if pod["metadata"]["labels"]["app"] == app)


@pytest.fixture(autouse=True)
def namespace():
    name = f"test-{next(numbers)}"
    create("Namespace", name, {"pod-security.kubernetes.io/warn": "restricted"})
    run("kubectl", "config", "set-context", "--current", f"--namespace={name}")
    run("kubectl", "wait", "--for=create", f"--timeout={PATIENCE}s", "serviceaccount/default")
    for number in range(3):
        claim = {"namespace": name, "name": f"data-store-{number}"}
        volume = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/none"}}
        create("PersistentVolume", f"{name}-{number}", spec=volume | {"claimRef": claim})
    yield
    run("kubectl", "delete", "statefulsets,deployments,replicasets,nodes", "--all")
    run("kubectl", "delete", "pods", "--all", "--force", "--wait=false")  # they would fill the next test's machines


@pytest.mark.parametrize("release", ["store", "s" * 52, "no"])
@pytest.mark.parametrize("change", ["restore=", "restore=file", "nodes.enabled=false,backup.schedule="])
def test_server_accepts_the_chart_under_the_restricted_standard(change, release):
    options = ["--validate=strict", "--warnings-as-errors", "--dry-run=server"]
    run("kubectl", "apply", *options, "-f", "-", text=template(change, release=release).stdout)


@pytest.mark.parametrize("options", [[SHOP], ["--reuse-values"]])
def test_workers_of_the_last_release_stop_once(options):
    def check_never_together():
        assert len({pod["spec"]["containers"][0]["image"] for pod in get("pods") if is_pod_of(pod, "shop")}) <= 1

    for name in "abc":
        add_machine(name)
    install(LAST_CHART, SHOP)
    play_kubelets()
    assert "workers.stopAll" in install(CHART, *options, "--set=image=new,workers.stopAll=true")
    play_kubelets(check_never_together)
    pods = identities("pods")
    install(CHART, "--reuse-values", "--set=workers.stopAll=false")
    play_kubelets()
    [strategy] = [item["spec"]["strategy"] for item in get("deployments")]
    assert (strategy["type"], strategy["rollingUpdate"]["maxUnavailable"]) == ("RollingUpdate", 0)
    assert identities("pods") == pods


def test_upgrade_is_refused_while_a_node_is_not_ready_unless_this_revision_is_forced():
    for name in "abc":
        add_machine(name)
    install(CHART, "--set=image=first")
    play_kubelets()
    pods = identities("pods")
    unready = {"status": {"conditions": [{"type": "Ready", "status": "False"}]}}
    run("kubectl", "patch", "pod", "store-0", "--subresource=status", "-p", json.dumps(unready))
    run("kubectl", "wait", "--for=jsonpath={.status.readyReplicas}=2", f"--timeout={PATIENCE}s", "statefulset/store")

    assert "only 2 of 3 nodes are ready" in refusal("--set=image=second")
    assert identities("pods") == pods
    assert [item["metadata"]["generation"] for item in get("statefulsets")] == [1]
    install(CHART, "--set=image=second,forceRevision=2")
    assert "forceRevision=3" in refusal("--reuse-values")


def test_secret_survives_upgrades_rollbacks_and_a_new_installation():
    install(CHART, "--set=image=image")
    first = secret()
    assert "cluster.key" in first
    install(CHART, "--set=image=image,forceRevision=2")
    assert secret() == first

    run("kubectl", "patch", "secret", "store", "-p", json.dumps({"stringData": {"cluster.key": "changed"}}))
    changed = secret()
    run("helm", "rollback", "store", "1")
    run("helm", "uninstall", "store")
    install(CHART, "--set=image=image")
    assert secret() == changed != first

    run("kubectl", "delete", "secret", "store")
    assert "lock out all clients" in refusal("--set=image=image,forceRevision=2")


@pytest.mark.parametrize("options", [[SHOP], ["--reuse-values"]])
def test_installation_of_the_last_release_keeps_its_objects_beside_a_second_one_for_its_app(options):
    kinds = "statefulsets,deployments,services,poddisruptionbudgets,networkpolicies"
    for name in "abc":
        add_machine(name)
    install(LAST_CHART, SHOP)
    play_kubelets()
    objects, earlier_secret = identities(kinds), secret()
    install(CHART, *options)
    play_kubelets(check_all_are_selected)
    assert (identities(kinds), secret()) == (objects, earlier_secret)

    install(CHART, SHOP, "--set=nodes.enabled=false,postgres.secret=database", release="staging")
    play_kubelets()
    assert {name for _, name, _ in identities(kinds) - objects} == {"staging-workers"}
    assert all(own == selected for own, selected in selections())
    run("helm", "uninstall", "staging")
    run("helm", "rollback", "store", "1")
    assert (identities(kinds), secret()) == (objects, earlier_secret)


def test_new_installation_selects_only_its_own_pods_also_with_a_secret_of_the_user():
    create("Pod", "web", {"app": "store-workers"}, spec={"containers": [{"name": "web", "image": "web"}]})
    install(CHART, SHOP, "--set=existingSecret=mine")
    assert all("web" not in selected for _, selected in selections())


def test_namespace_with_a_quota_admits_all_pods():
    for name in "abc":
        add_machine(name)
    run("kubectl", "create", "quota", "all", "--hard=requests.cpu=100,requests.memory=100Gi")
    install(CHART, SHOP, "--set=console.enabled=true")
    play_kubelets()
    assert len(get("pods")) == 6


def test_pods_spread_over_zones_although_one_has_the_largest_machines():
    for name in "a1", "a2", "a3", "b1", "c1":
        add_machine(name, 64 if name < "b" else 4, zone=name[0])
    install(CHART, SHOP, "--set=workers.replicas=3")
    play_kubelets()
    for app in "store", "store-workers":
        assert sorted(machine[0] for machine in placement(app)) == ["a", "b", "c"]


def test_pods_spread_over_machines_that_have_no_zone():
    for name, processors in ("a", 64), ("b", 4), ("c", 4):
        add_machine(name, processors)
    install(CHART, SHOP, "--set=workers.replicas=3,nodes.onePerMachine=false")
    play_kubelets()
    assert placement("store") == placement("store-workers") == Counter("abc")
