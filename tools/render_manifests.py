"""Generate the plain manifests of examples/deploy from the chart. Needs helm.

With --check, write nothing, and fail if a manifest is out of date.
"""

from __future__ import annotations

import argparse
import re
import runpy
import subprocess
import textwrap
from pathlib import Path
from typing import NamedTuple

TREE = Path(__file__).resolve().parents[1]
DEPLOY = TREE / "examples" / "deploy"
ONLY_FOR_HELM = r"(?m)^(# Source: .*| *app.kubernetes.io/managed-by: .*| *helm.sh/chart: .*)?\n"
WORKERS = "workers.app=auction:app,workers.deployment=auction"
UPGRADE = "Before you apply this over the manifest of another release, read docs/guide/upgrading.md.\n"


class Manifest(NamedTuple):
    file: str
    release: str
    template: str
    values: str
    instructions: str


MANIFESTS = [
    Manifest(
        file="kubernetes.yaml",
        release="quorate",
        template="nodes.yaml",
        values="existingSecret=quorate",
        instructions="""
        Three nodes, which clients in the same namespace reach at quorate://quorate:7400.
          quorate secret new cluster.key
          kubectl create secret generic quorate --from-file=cluster.key
          kubectl apply -f kubernetes.yaml
        When they are ready, uncomment QUORATE_CLUSTER below, with the id that `quorate status` shows in one of the
        pods, and apply the file again.
        """,
    ),
    Manifest(
        file="kubernetes-workers.yaml",
        release="quorate",
        template="workers.yaml",
        values=f"{WORKERS},existingSecret=quorate,workers.grantSecret=auction",
        instructions="""
        Workers of examples/auction, for the nodes of kubernetes.yaml.
          quorate secret grant auction --secret cluster.key --write .quorate/app/auction/ -o auction.key
          kubectl create secret generic auction --from-file=auction.key
          kubectl apply -f kubernetes-workers.yaml
        """,
    ),
    Manifest(
        file="kubernetes-postgres.yaml",
        release="quorate",
        template="workers.yaml",
        values=f"{WORKERS},nodes.enabled=false,postgres.secret=auction-database",
        instructions="""
        Workers of examples/auction with PostgreSQL alone. Write the database's URL to the file `url`, such as
        postgresql://auction:PASSWORD@db.example/auction?sslmode=verify-full&sslrootcert=system&max_lease=10
          kubectl create secret generic auction-database --from-file=url
          kubectl apply -f kubernetes-postgres.yaml
        """,
    ),
    Manifest(
        file="kubernetes-embedded.yaml",
        release="auction",
        template="nodes.yaml",
        values="existingSecret=auction,nodes.command={python,embedded.py},nodes.onePerMachine=false",
        instructions="""
        Replicas of examples/auction/embedded.py, each a node and a worker. Scale them to any number from 3 to 64.
          quorate secret new cluster.key
          kubectl create secret generic auction --from-file=cluster.key
          kubectl apply -f kubernetes-embedded.yaml
        When they are ready, uncomment QUORATE_CLUSTER below, with the id that `quorate status` shows in one of the
        pods, and apply the file again.
        """,
    ),
]


def render(manifest: Manifest) -> str:
    version = runpy.run_path(str(TREE / "src/quorate/version.py"))["__version__"]
    command = ["helm", "template", manifest.release, "chart", f"--show-only=templates/{manifest.template}"]
    command.append(f"--set=image=example.org/quorate:{version},nodes.zone=machine,{manifest.values}")
    body = re.sub(ONLY_FOR_HELM, "", subprocess.check_output(command, cwd=DEPLOY, text=True))
    head = "Generated from the chart by tools/render_manifests.py. Replace the image with yours (see Dockerfile)."
    return textwrap.indent(head + textwrap.dedent(manifest.instructions) + UPGRADE, "# ") + body


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true")
    options = parser.parse_args()
    for manifest in MANIFESTS:
        path, text = DEPLOY / manifest.file, render(manifest)
        if not options.check:
            path.write_text(text, encoding="utf-8")
        elif path.read_text(encoding="utf-8") != text:
            raise SystemExit(f"{manifest.file} differs from the chart: run python tools/render_manifests.py")


if __name__ == "__main__":
    main()
