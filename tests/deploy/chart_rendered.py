"""What Helm renders from the chart. tests/nightly/deploy_files runs these tests, which need helm and promtool."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

CHART = Path(__file__).parents[2] / "examples" / "deploy" / "chart"
EVERYTHING = [
    "image=image,imagePullPolicy=Always,imagePullSecrets[0].name=login,listen=[::],postgres.secret=database",
    f"nodes.storageClass=fast,nodes.cluster={'0f' * 16},workers.app=shop.main:app,workers.args={{--workers=2}}",
    "existingSecret=mine,console.enabled=true,backup.claim=backups,backup.schedule=@daily",
    *(f"{part}.env[0].name=A,{part}.env[0].value=b" for part in ("nodes", "workers")),
    *(
        f"{part}.pod.nodeSelector.disk=ssd,{part}.podLabels.team=blue,{part}.podAnnotations.note=text"
        for part in ("nodes", "workers", "console", "backup")
    ),
]
WEB_SERVERS = [{"app": name, "app.kubernetes.io/instance": "store"} for name in ("store", "store-workers")]


def settings(*changes):
    return [f"--set={setting}" for setting in (*EVERYTHING, *changes)]


def template(*changes, release="store", options=()):
    command = ["helm", "template", release, CHART, *settings(*changes), *options]
    return subprocess.run(command, capture_output=True, text=True)


def render(*changes, **arguments):
    """Return the objects by kind and name."""
    result = template(*changes, **arguments)
    assert result.returncode == 0, result.stderr
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(result.stdout) if item}


def find(tree, *keys):
    """Yield the values of these keys at any depth."""
    for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree) if isinstance(tree, list) else ():
        yield from [value] if key in keys else find(value, *keys)


def selectors(objects):
    """Return the labels of every selector of the nodes or the workers that an upgrade may change."""
    labels = [objects["Service/store"]["spec"]["selector"]]
    for item in objects.values():
        labels += find(
            item["spec"]["template"] if item["kind"] in ("StatefulSet", "Deployment") else item, "matchLabels"
        )
    return [selector for selector in labels if "app" in selector]


def test_chart_passes_the_linter():
    subprocess.run(["helm", "lint", "--strict", "--quiet", CHART, *settings()], check=True)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("image=", "image is not set"),
        ("nodes.replicas=2", "below nodes.size"),
        ("workers.deployment=store", "name of the nodes"),
        (f"workers.deployment={'w' * 58}", "at most 57 characters"),
        ("backup.claim=", "backup.claim is not set"),
        ("backup.keep=0", "delete every backup"),
        ("nodes.enabled=false,postgres.secret=", "no store"),
        ("nodes.enabled=false", "need nodes"),
        ("workers.stopSeconds=2m", "number of seconds"),
        ("workers.pod.volumes[0].name=files", "workers.pod.volumes"),
        ("backup.pod.volumes[0].name=files", "backup.pod.volumes"),
        ("nodes.podLabels.app=shop", "nodes.podLabels"),
        ("backup.shedule=@daily", "shedule"),
        ("node.replicas=5", "'node'"),
        ("nodes.resources.limit.memory=2Gi", "'limit'"),
        ("nodes.cluster=cafe", "cluster"),
        ("nodes.zone=eu-1a", "zone"),
        ("console.enabled=no", "enabled"),
    ],
)
def test_wrong_value_is_refused(change, message):
    result = template(change)
    assert result.returncode == 1
    assert message in result.stderr


@pytest.mark.parametrize("release", ["1st", "my.store", "s" * 53])
def test_release_name_that_kubernetes_cannot_use_is_refused(release):
    assert "invalid release name" in template(release=release).stderr


def test_long_release_names_get_valid_cronjobs_of_their_own():
    releases = ["s" * 45, "s" * 46, "s" * 52]
    names = [name.partition("/")[2] for release in releases for name in render(release=release) if "CronJob/" in name]
    assert names[0] == f"{releases[0]}-backup"
    assert len(set(names)) == 3
    assert max(map(len, names)) == 52


def test_selectors_match_no_pod_of_somebody_else():
    objects = render("alerts.enabled=true")
    pods = [objects[name]["spec"]["template"] for name in ("StatefulSet/store", "Deployment/store-workers")]
    assert len(selectors(objects)) == 11
    for selector in selectors(objects):
        assert sum(selector.items() <= pod["metadata"]["labels"].items() for pod in pods) == 1
        assert not any(selector.items() <= labels.items() for labels in WEB_SERVERS)


def test_workers_are_replaced_one_at_a_time_unless_all_have_to_stop():
    strategies = [
        render(f"workers.stopAll={stops}")["Deployment/store-workers"]["spec"]["strategy"]
        for stops in ("false", "true")
    ]
    assert strategies == [{"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}, {"type": "Recreate"}]


@pytest.mark.parametrize("options", [[], ["--is-upgrade"]])
def test_rendering_without_a_cluster_makes_no_secret(options):
    result = template("existingSecret=", options=options)
    assert (result.returncode, result.stdout) == (1, "")
    assert "--set existingSecret=store" in result.stderr
    assert template(options=options).stdout == template(options=options).stdout
    assert not [name for name in render(options=options) if name.startswith("Secret/")]


@pytest.mark.parametrize("change", ["restore=", "restore=file", "nodes.enabled=false,backup.schedule="])
def test_two_releases_for_one_app_share_no_object(change):
    blue, green = (render(change, "alerts.enabled=true", release=release) for release in ("blue", "green"))
    assert blue
    assert not blue.keys() & green.keys()


def test_label_of_callers_and_name_of_the_grant_follow_the_app():
    objects = render()
    assert {"calls-shop-main": "true"} in find(objects["NetworkPolicy/store-workers"], "matchLabels")
    assert "calls-shop-main" in objects["Deployment/store-console"]["spec"]["template"]["metadata"]["labels"]
    [[container]] = find(objects["Deployment/store-workers"], "initContainers")
    assert container["args"][0] == "shop-main"


@pytest.mark.parametrize("change", ["restore=", "restore=file"])
def test_all_objects_and_pods_get_the_common_settings(change):
    objects = render(change, "alerts.enabled=true")
    for item in objects.values():
        assert item["metadata"]["labels"].keys() >= {"app.kubernetes.io/instance", "helm.sh/chart"}
    pods = list(find(objects, "template"))
    assert pods
    for pod in pods:
        assert (pod["metadata"]["labels"]["team"], pod["metadata"]["annotations"]) == ("blue", {"note": "text"})
        assert pod["spec"]["nodeSelector"] == {"disk": "ssd"}
        for container in pod["spec"]["containers"] + pod["spec"].get("initContainers", []):
            assert container["resources"]["requests"].keys() == {"cpu", "memory"}
            assert container["imagePullPolicy"] == "Always"


@pytest.mark.parametrize(
    ("part", "workload"),
    [("nodes", "StatefulSet/store"), ("workers", "Deployment/store-workers"), ("nodes", "Job/store-restore")],
)
def test_fields_of_a_pod_are_merged_with_those_of_the_chart(part, workload):
    is_restore = workload.startswith("Job")
    changes = f"{part}.pod.securityContext.runAsUser=1000680000,{part}.pod.affinity.nodeAffinity.a=b"
    pod = render(changes, f"restore={'file' * is_restore}")[workload]["spec"]["template"]["spec"]
    assert pod["securityContext"].items() >= {"runAsUser": 1000680000, "runAsNonRoot": True}.items()
    assert len(pod["affinity"]) == (1 if is_restore else 2)


def test_network_policy_admits_calls_to_the_second_process():
    assert 7501 in find(render()["NetworkPolicy/store-workers"], "port")


@pytest.mark.parametrize(
    ("version", "change", "source"),
    [
        ("1.34.3", "nodes.zone=auto", "spec.nodeName"),
        ("1.35.1-gke.2", "nodes.zone=auto", "topology.kubernetes.io/zone"),
        ("1.35.1", "nodes.onePerMachine=false", "spec.nodeName"),
        ("1.35.1", "nodes.zone=machine", "spec.nodeName"),
        ("1.34.3", "nodes.zone=zone", "topology.kubernetes.io/zone"),
        ("1.35.1", "nodes.env[0].name=QUORATE_ZONE,nodes.env[0].value=rack-7", "rack-7"),
    ],
)
def test_nodes_get_their_zone(version, change, source):
    [variables] = find(render(change, options=[f"--kube-version={version}"])["StatefulSet/store"], "env")
    [zone] = [variable for variable in variables if variable["name"] == "QUORATE_ZONE"]
    assert source in json.dumps(zone)


def test_alerts_are_those_of_the_plain_file_with_the_scope_of_the_release():
    objects = render("alerts.enabled=true", options=["--namespace=blue"])
    plain, scoped = yaml.safe_load((CHART / "alerts.yaml").read_text()), objects["PrometheusRule/store"]["spec"]
    scope = 'namespace="blue", quorate_release=~"store|"'
    for expected, expression in zip(find(plain, "expr"), find(scoped, "expr"), strict=True):
        assert expression.replace(f"{{{scope}}}", "").replace(f"{scope}, ", "") == expected
        assert expression.count(scope) == len(re.findall(r"\b(?:up|quorate_\w+)\b", expected))
    assert list(find(objects["PodMonitor/store"], "replacement")) == ["quorate", "store"]
    assert list(find(objects["PodMonitor/store-workers"], "replacement")) == ["quorate-workers", "store"]


@pytest.mark.parametrize("healthy", [("green", "store"), ("blue", "other")])
def test_healthy_release_does_not_hide_the_trouble_of_another(healthy, tmp_path):
    series = []
    for (namespace, release), value in ((("blue", "store"), 0), (healthy, 1)):
        objects = render("alerts.enabled=true", release=release, options=[f"--namespace={namespace}"])
        (tmp_path / f"{value}.yaml").write_text(json.dumps(objects[f"PrometheusRule/{release}"]["spec"]))
        for start in 'quorate_role{role="leader", job="quorate"', 'up{job="quorate-workers"':
            labels = f'namespace="{namespace}", quorate_release="{release}"'
            series.append({"series": f"{start}, {labels}}}", "values": f"{value}x5"})
    names = ["QuorateNoLeader", "QuorateNoWorkers", "QuorateWorkerDown"]
    check = {
        "expr": 'count by (alertname, namespace, quorate_release) (ALERTS{alertstate="firing"})',
        "eval_time": "5m",
        "exp_samples": [
            {"labels": f'{{alertname="{name}", namespace="blue", quorate_release="store"}}', "value": 1}
            for name in names
        ],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": ["0.yaml", "1.yaml"], "tests": [test]}))
    subprocess.run(["promtool", "test", "rules", "test.yaml"], cwd=tmp_path, check=True)
