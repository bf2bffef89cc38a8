"""Check that the Helm chart's values have their effects, and that `helm upgrade` finds its objects and volumes.

    PYTHON check_chart.py

It needs `helm` in PATH, but no cluster.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
from support import same  # noqa: E402

CHART = Path(__file__).resolve().parents[2] / "examples/deploy/chart"
VALUES = {
    "image": "shop:1",
    "existingSecret": "store",
    "imagePullSecrets": [{"name": "login"}],
    "listen": "[::]",
    "nodes": {
        "replicas": 7, "size": 5, "cluster": "0f" * 16, "storage": "3Gi", "storageClass": "fast",
        "command": ["python", "node.py"], "resources": {"limits": {"memory": "777Mi"}},
        "env": [{"name": "NODE_VARIABLE", "value": "1"}], "pod": {"priorityClassName": "nodes-first"},
    },
    "postgres": {"secret": "database-url"},
    "workers": {
        "app": "shop.main:app", "name": "shop", "deployment": "clerks", "replicas": 4, "ttl": 17, "stopSeconds": 91,
        "args": ["--threads=9"], "scratch": ["/cache"], "resources": {"limits": {"memory": "333Mi"}},
        "env": [{"name": "WORKER_VARIABLE", "value": "1"}], "pod": {"priorityClassName": "workers-next"},
    },
    "console": {"enabled": True, "resources": {"limits": {"memory": "111Mi"}}},
    "backup": {"schedule": "7 3 * * *", "claim": "old-files"},
    "alerts": {"enabled": True, "labels": {"team": "blue"}},
}  # fmt: skip
# What each object must mention, in any field.
WORDS = {
    "StatefulSet/store": ["shop:1", "login", "[::]:7400", "0f" * 16, "node.py", "777Mi", "NODE_VARIABLE", "nodes-first",
                          "/data/quorate", "podAntiAffinity"],
    "Deployment/clerks": ["shop.main:app", ".quorate/app/shop/", "--ttl=17", "--stop-seconds=91", "--threads=9",
                          "/cache", "333Mi", "WORKER_VARIABLE", "workers-next", "database-url", "quorate://store:7400"],
    "Deployment/store-console": ["111Mi"],
    "CronJob/store-backup": ["7 3 * * *", "old-files"],
    "PrometheusRule/store": ["blue"],
    "NetworkPolicy/clerks": ["calls-clerks"],
}  # fmt: skip
# Kubernetes refuses any change of these fields.
CLAIM = {"accessModes": ["ReadWriteOnce"], "storageClassName": "fast", "resources": {"requests": {"storage": "3Gi"}}}
FIXED = {
    "StatefulSet/store": {
        "serviceName": "store",
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": {"app": "store"}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": CLAIM}],
    },
    "Service/store": {"clusterIP": "None"},
    "Deployment/clerks": {"selector": {"matchLabels": {"app": "clerks"}}},
    "Deployment/store-console": {"selector": {"matchLabels": {"app": "store-console"}}},
}
TO_JSON = """{{ $all := list }}
{{ range .Files.Get "objects" | splitList "\\n---\\n" }}{{ $all = append $all (fromYaml .) }}{{ end }}
{{ dict "objects" $all | toJson }}"""


def render(chart, *settings):
    """Return the objects of a release, by kind and name. A second chart converts them, so no YAML library is needed."""

    def helm(*words, values=""):
        words, variables = ["helm", "template", "store", *words], os.environ | {"KUBECONFIG": os.devnull}
        return subprocess.run(words, input=values, env=variables, stdout=subprocess.PIPE, text=True, check=True).stdout

    objects = helm(chart, "--values=-", *(f"--set={setting}" for setting in settings), values=json.dumps(VALUES))
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "templates").mkdir()
        Path(folder, "templates/all.yaml").write_text(TO_JSON)
        Path(folder, "Chart.yaml").write_text("apiVersion: v2\nname: convert\nversion: 1.0.0\n")
        Path(folder, "objects").write_text(objects)
        found = json.loads(helm(folder).strip().splitlines()[-1])["objects"]
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in found if one}


def mentions(objects, name, *words):
    same(f"what {name} lacks", [word for word in words if word not in json.dumps(objects.get(name))], [])


def values_have_their_effects(chart):
    objects = render(chart)
    for name, words in WORDS.items():
        mentions(objects, name, *words)
    for name, fields in FIXED.items():
        same(f"the fixed fields of {name}", {field: objects[name]["spec"].get(field) for field in fields}, fields)
    same("replicas", [objects[name]["spec"]["replicas"] for name in ("StatefulSet/store", "Deployment/clerks")], [7, 4])

    objects = render(chart, "existingSecret=my-secret", "workers.grantSecret=my-grant")
    same("the chart makes a secret", "Secret/store" in objects, False)
    mentions(objects, "StatefulSet/store", "my-secret")
    mentions(objects, "Deployment/clerks", "my-grant", "shop.key")

    objects = render(chart, "restore=monday.snapshot")
    same("nodes run during a restore", "StatefulSet/store" in objects, False)
    mentions(objects, "Job/store-restore", "monday.snapshot", "data-store-0", "old-files")

    objects = render(chart, "nodes.enabled=false", "backup.schedule=")
    same("nodes run beside PostgreSQL alone", "StatefulSet/store" in objects, False)
    mentions(objects, "Deployment/clerks", "database-url")


if __name__ == "__main__":
    values_have_their_effects(CHART)
    print("chart: it renders its values as before")
