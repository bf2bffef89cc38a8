"""What happens to installations in Kubernetes. Each scene has a namespace of its own, and runs under the load."""

from __future__ import annotations

import json
import re
import secrets
import time
from collections.abc import Callable

from deploy.box import PATIENCE, until
from deploy.images import EARLIER_IMAGE, IMAGE
from deploy.kubernetes import MACHINES, RESTRICTED, Namespace, distribute

Scene = Callable[[Namespace], None]

SCENES: dict[str, Scene] = {}
WORKERS = {
    "workers.app": "auction:app",
    "workers.deployment": "auction",
    "workers.replicas": 2,
    "workers.scratch": ["/data"],
}
ANY_MACHINE = {"nodes.onePerMachine": False}  # there are only three
SATURATED_SECONDS = 75  # longer than the liveness probe and `replace_after` wait
FILL = """
import os, quorate

with quorate.connect("quorate://quorate:7400", secret="/secret/cluster.key", timeout=60) as client:
    try:
        for number in range(2048):
            client.put(f"fill/{number}", os.urandom(256 << 10))
    except quorate.LimitExceeded as error:
        print(f"refused after {number // 4} MiB: {error}")
"""


def scene(function: Scene) -> Scene:
    SCENES[function.__name__.replace("_", "-")] = function
    return function


def follow_instructions(kube: Namespace, manifest: str) -> None:
    """Run the commands in the first comment of a manifest."""
    for command in re.findall(r"^# +((?:quorate|kubectl) .*)", manifest, re.M):
        if command.startswith("quorate"):
            command = f"docker run --rm --network none --user 0 -v /w/state:/app {IMAGE} {command}"
        kube.run("cd /w/state; " + re.sub(r"-f \S+", "-f -", command), manifest)


def delete_volumes(kube: Namespace, *pods: str) -> None:
    kube.run(f"kubectl delete pvc --wait=false {' '.join(f'data-{pod}' for pod in pods)}")
    kube.run(f"kubectl delete pod --now {' '.join(pods)}")


@scene
def install(kube: Namespace) -> None:
    """Install with only the image, and set the id. Add workers and the console while DNS is late, and restart all."""
    kube.helm({}, "--wait")
    kube.settle()
    status = kube.quorate("status")
    print(status)
    kube.helm({"nodes.cluster": re.search(r"the id of the cluster is (\w+)", status)[1]}, "--wait")
    kube.settle()
    read_secret = "kubectl get secret quorate -o jsonpath={.data}"
    secret = kube.run(read_secret)

    kube.run("touch /run/kube/no-dns")
    kube.helm({**WORKERS, "console.enabled": True})
    until(lambda: "wait" in kube.run("kubectl logs deployment/auction"), "a worker to say that it waits")
    kube.run("rm /run/kube/no-dns")
    kube.settle()
    assert kube.run(read_secret) == secret
    kube.run("kubectl exec deployment/auction -- test ! -e /secret")

    with kube.load():
        kube.run("kubectl rollout restart statefulset/quorate deployment/auction")
        kube.settle()
        link = re.search(r"http://127.0.0.1:7490\S+", kube.run("kubectl logs deployment/quorate-console"))[0]
        assert "auction" in kube.run(f"""
            kubectl port-forward deployment/quorate-console 7490 > /dev/null &
            trap "kill $!" EXIT
            curl -fsSL --retry 60 --retry-delay 1 --retry-connrefused -b '' '{link}'
        """)


@scene
def upgrade(kube: Namespace) -> None:
    """Move from the chart and the image of 0.10.0, with one stop of the workers, after which the cluster can grow."""
    distribute(kube.box, EARLIER_IMAGE)
    kube.run(f"""
        helm install quorate tests/deploy/e1bbf8d9/quorate-0.10.0.tgz --wait --set=image={EARLIER_IMAGE} \\
            --set=nodes.onePerMachine=false,workers.app=auction:app,workers.replicas=2
    """)
    kube.helm(WORKERS | ANY_MACHINE | {"workers.stopAll": True}, "--wait")
    kube.settle()
    assert {pod["spec"]["containers"][0]["image"] for pod in kube.pods()} == {IMAGE}
    with kube.load():
        kube.helm({"nodes.replicas": 5, "workers.stopAll": False})
        kube.settle(5)


@scene
def scale(kube: Namespace) -> None:
    """Scale to 5 nodes and back, which takes the leader away. The second time, the nodes find their old volumes."""
    kube.helm(WORKERS | ANY_MACHINE)
    kube.settle()
    with kube.load():
        for _ in range(2):
            kube.helm({"nodes.replicas": 5})
            kube.settle(5)
            kube.quorate("transfer quorate-4 --timeout 60")
            kube.helm({"nodes.replicas": 3})
            kube.settle()


@scene
def lost_volume(kube: Namespace) -> None:
    """Delete the leader's volume."""
    kube.helm(WORKERS)
    kube.settle()
    with kube.load():
        leader = kube.members()[kube.leader()]
        delete_volumes(kube, leader["name"])
        kube.settle()
        assert kube.members()[leader["name"]]["id"] != leader["id"]


@scene
def lost_majority(kube: Namespace) -> None:
    """Delete two volumes. The nodes wait until a person recovers the cluster from the third."""
    kube.helm(WORKERS)
    kube.settle()
    with kube.load() as load:
        kube.quorate("transfer quorate-1 --timeout 60")
        load.audit()
        kube.settle()  # so the survivor has all that was audited
        load.is_cluster_lost = True
        delete_volumes(kube, "quorate-1", "quorate-2")
    until(lambda: "quorate recover" in kube.run("kubectl logs quorate-0"), "the survivor's advice")
    kube.quorate("recover --url quorate://127.0.0.1:7400 --force-new-cluster --yes")
    kube.run("kubectl delete pods -l app=auction")
    with kube.load(since=load.acknowledged):
        kube.settle()


@scene
def restore(kube: Namespace) -> None:
    """Delete all volumes, and restore a backup that the schedule has made."""
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    kube.apply("PersistentVolumeClaim", "backups", claim)
    kube.helm(WORKERS)
    kube.settle()
    with kube.load() as load:
        kube.quorate("put moment before")
        saved = load.acknowledged
        kube.helm({"backup.schedule": "* * * * *", "backup.claim": "backups", "backup.keep": 1})
        kube.run("kubectl create job by-hand --from cronjob/quorate-backup")
        until(lambda: [pod["status"]["phase"] for pod in kube.pods("job-name")].count("Succeeded") > 1, "two backups")
        kube.run("""kubectl patch cronjob quorate-backup -p '{"spec": {"suspend": true}}'""")
        kube.run(f"kubectl wait --for=condition=Complete --timeout={PATIENCE}s jobs --all")
    [file] = kube.box.state.glob("volumes/*/quorate_*.snapshot")
    assert file.name in kube.run("kubectl logs -l app=quorate-backup")
    kube.quorate("put moment after")

    kube.run("helm uninstall quorate --wait")
    kube.run("kubectl get pvc -o name | grep -E '/data-quorate-[0-9]+$' | xargs kubectl delete")
    kube.helm({"restore": file.name}, "--wait --wait-for-jobs")
    cluster = kube.run("kubectl logs job/quorate-restore").partition("cluster:")[2].split()[0]
    kube.helm({"restore": "", "nodes.cluster": cluster})
    kube.settle()
    with kube.load(since=saved | {"token": load.acknowledged["token"]}):
        assert kube.quorate("get moment").strip() == "before"


@scene
def drain(kube: Namespace) -> None:
    """Drain two machines at once. The disruption budgets keep a majority and a worker running."""
    kube.helm({**WORKERS, **ANY_MACHINE, "nodes.resources.requests.cpu": "250m"})
    kube.settle()
    with kube.load():
        kube.run("kubectl cordon m2 m3; echo m2 m3 | xargs -n1 -P2 kubectl drain --delete-emptydir-data")
        kube.settle()
        assert {pod["spec"]["nodeName"] for pod in kube.pods()} == {"m1"}


@scene
def memory(kube: Namespace) -> None:
    """Fill nodes that have 256 MiB, and replace one while they are full. None is killed."""
    kube.helm({**WORKERS, "nodes.resources.requests.memory": "256Mi", "nodes.resources.limits.memory": "256Mi"})
    kube.settle()
    with kube.load():
        outcome = kube.run("kubectl exec -i client -- python -", FILL)
        print(f"  {outcome}", end="")
        assert outcome.startswith("refused")
        kube.check_no_restarts()
        delete_volumes(kube, "quorate-2")
        kube.settle()
        kube.quorate("delete --prefix fill/ --timeout 60")


@scene
def saturated(kube: Namespace) -> None:
    """Run busy loops on all machines. No probe kills a pod, and the members stay."""
    kube.helm(WORKERS)
    kube.settle()

    def term() -> int:
        return json.loads(kube.quorate("status --json --timeout 60"))["members"][0]["term"]

    with kube.load() as load:
        first_term = term()
        spin = f"for _ in $(seq $((4 * $(nproc)))); do timeout {PATIENCE} sh -c 'while :; do :; done' & done; sleep 1d"
        for machine in MACHINES:
            kube.start_pod(
                f"busy-{machine}", machine, command=["sh", "-c", spin], resources={"requests": {"cpu": "800m"}}
            )
        end = time.monotonic() + SATURATED_SECONDS
        while time.monotonic() < end:
            load.audit()
        kube.run("kubectl delete pod busy-m{1,2,3}")
        kube.settle()
        print(f"  {term() - first_term} elections")


@scene
def postgres(kube: Namespace) -> None:
    """Replace all workers of an app that uses PostgreSQL alone."""
    distribute(kube.box, "postgres:15", ("m1",))
    password = secrets.token_hex()
    user = int(kube.run("docker run --rm --network none postgres:15 id -u"))
    variables = [{"name": "POSTGRES_USER", "value": "auction"}, {"name": "POSTGRES_PASSWORD", "value": password}]
    kube.start_pod("database", image="postgres:15", env=variables, securityContext={**RESTRICTED, "runAsUser": user})
    kube.run("kubectl label pod database role=database; kubectl expose pod database --cluster-ip None --port 5432")
    url = f"postgresql://auction:{password}@database/auction?max_lease=10"
    kube.run("kubectl create secret generic database --from-file=url=/dev/stdin", url)
    kube.helm({**WORKERS, "nodes.enabled": False, "postgres.secret": "database", "console.enabled": True}, "--wait")
    with kube.load(url=url):
        kube.check_no_restarts()
        kube.run("kubectl rollout restart deployment/auction")
        kube.wait_for_rollouts()
        kube.check_no_restarts()


@scene
def embedded(kube: Namespace) -> None:
    """Scale replicas that embed a node and a worker to 7 and back, and restart them."""
    kube.release = "auction"
    follow_instructions(kube, kube.run("cat examples/deploy/kubernetes-embedded.yaml"))
    kube.settle()
    with kube.load() as load:
        for replicas in (7, 3):
            kube.run(f"kubectl scale statefulset auction --replicas {replicas}")
            kube.settle(replicas)
            load.audit()
        kube.run("kubectl rollout restart statefulset/auction")
        kube.settle()
