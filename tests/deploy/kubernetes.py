"""Kubernetes in the box, and what a scene does in its namespace."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from deploy.box import PATIENCE, Box, until
from deploy.images import IMAGE, PAUSE_IMAGE
from deploy.load import Load, under_load

MACHINES = ("m1", "m2", "m3")
RESTRICTED = {
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}
SHOW_EVERYTHING = """
set +e
kubectl get pods,pvc -o wide
kubectl get events --field-selector type=Warning | tail -n 15
for pod in $(kubectl get pods -o name); do echo "--- $pod"; kubectl logs --all-containers --tail 20 $pod 2>&1; done
true
"""


def start_kubernetes(box: Box) -> None:
    box.run("bash tests/deploy/kubernetes.sh")
    distribute(box, f"{PAUSE_IMAGE} {IMAGE}")


def distribute(box: Box, images: str, machines: tuple[str, ...] = MACHINES) -> None:
    box.run(f"docker save {images} > /w/state/images.tar")
    for machine in machines:
        box.run(f"ctr -a /run/kube/{machine}.sock -n k8s.io images import /w/state/images.tar")


class Namespace:
    def __init__(self, box: Box) -> None:
        self.box, self.run = box, box.run
        self.release = "quorate"
        """The name of the release, and so of the nodes and their Secret."""
        self.values: dict[str, object] = {"image": IMAGE}

    def helm(self, changes: dict[str, object], options: str = "") -> None:
        """Install or upgrade the chart, with the former values and these."""
        self.values |= changes
        values = shlex.join(f"--set-json={name}={json.dumps(value)}" for name, value in self.values.items())
        self.run(f"helm upgrade --install {self.release} examples/deploy/chart {values} {options}")

    def apply(self, kind: str, name: str, spec: dict[str, Any]) -> None:
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.run("kubectl apply -f -", json.dumps(manifest))

    def start_pod(self, name: str, machine: str = "m1", **container: object) -> None:
        """Start a pod of the test's own, which has the cluster's secret if there is one."""
        mounts = [{"name": "secret", "mountPath": "/secret"}]
        spec = {
            "nodeName": machine,
            "terminationGracePeriodSeconds": 1,
            "containers": [
                {"name": name, "image": IMAGE, "securityContext": RESTRICTED, "volumeMounts": mounts, **container}
            ],
            "volumes": [{"name": "secret", "secret": {"secretName": self.release, "optional": True}}],
        }
        self.apply("Pod", name, spec)
        self.run(f"kubectl wait --for=condition=Ready --timeout={PATIENCE}s pod/{name}")

    def pods(self, selector: str = "app") -> list[Any]:
        return json.loads(self.run(f"kubectl get pods -l {selector} -o json"))["items"]

    def quorate(self, arguments: str) -> str:
        return self.run(f"kubectl exec {self.release}-0 -- quorate {arguments}")

    def members(self) -> dict[str, Any]:
        return {member["name"]: member for member in json.loads(self.quorate("members --json"))["members"]}

    def leader(self) -> str:
        return until(lambda: [name for name, member in self.members().items() if member["leader"]], "a leader")[0]

    def wait_for_rollouts(self) -> None:
        self.run(
            f"kubectl get statefulsets,deployments -o name | xargs -n1 kubectl rollout status --timeout={PATIENCE}s"
        )
        until(lambda: not any("deletionTimestamp" in pod["metadata"] for pod in self.pods()), "the end of old pods")

    def settle(self, nodes: int = 3) -> None:
        """Wait until all pods are ready, and exactly these are the members, all healthy and with their votes."""
        self.wait_for_rollouts()

        def is_settled() -> bool:
            members = self.members()
            voters = sum(member["voter"] for member in members.values())
            return set(members) == {f"{self.release}-{number}" for number in range(nodes)} and voters == min(nodes, 5)

        until(lambda: is_settled() and self.quorate("status --verify"), f"{nodes} healthy members")
        self.check_no_restarts()

    def check_no_restarts(self) -> None:
        for pod in self.pods():
            for container in pod["status"].get("containerStatuses", []):
                assert container["restartCount"] == 0, f"{pod['metadata']['name']} restarted: {container['lastState']}"

    def load(self, since: dict[str, int] | None = None, url: str = "") -> AbstractContextManager[Load]:
        self.start_pod("client", command=["sleep", "infinity"], resources={"requests": {"cpu": "100m"}})
        url = url or f"quorate://{self.release}:7400?secret=/secret/cluster.key"
        return under_load(self.box, f"kubectl exec -i client -- env QUORATE_URL={shlex.quote(url)} python", since)


@contextmanager
def open_namespace(box: Box, name: str) -> Iterator[Namespace]:
    """Make a namespace that admits only restricted pods the current one. Its logs are printed after a failure."""
    box.run(f"""
        kubectl create namespace {name}
        kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted
        kubectl config set-context --current --namespace {name}
        kubectl wait --for=create --timeout={PATIENCE}s serviceaccount/default
    """)
    try:
        yield Namespace(box)
    except BaseException:
        print(box.run(SHOW_EVERYTHING), flush=True)
        raise
    finally:
        box.run(f"""
            rm -f /run/kube/no-dns /w/state/*.key
            kubectl uncordon {" ".join(MACHINES)}
            kubectl delete namespace {name} --wait=false
            kubectl delete pods --all --now
        """)
