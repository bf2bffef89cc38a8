"""Docker in the box, and its images. Debian with conda-forge's Python stands in for those that it cannot pull."""

from __future__ import annotations

import subprocess
import zipfile
from importlib.metadata import Distribution
from pathlib import Path

from deploy.box import Box, until
from quorate.version import __version__

IMAGE = f"example.org/quorate:{__version__}"
EARLIER_IMAGE = "example.org/quorate:earlier"
PAUSE_IMAGE = "example.org/pause:1"

PYTHON = r"""
COPY . /opt/wheels
RUN printf '[global]\nno-index = true\nfind-links = /opt/wheels\n' > /etc/pip.conf && ldconfig
"""
POSTGRES = r"""
ENV PATH=/usr/lib/postgresql/15/bin:$PATH PGDATA=/var/lib/postgresql/data
RUN install -d -m 700 -o postgres $PGDATA /run/postgresql
USER postgres
STOPSIGNAL SIGINT
CMD if [ ! -e $PGDATA/PG_VERSION ]; then \
        echo "$POSTGRES_PASSWORD" | initdb --no-sync -E UTF8 -U $POSTGRES_USER --pwfile /dev/stdin; \
        echo host all all all scram-sha-256 >> $PGDATA/pg_hba.conf; \
        echo CREATE DATABASE $POSTGRES_USER | postgres --single postgres; \
    fi; \
    exec postgres -h 0.0.0.0
"""
STAND_INS = {
    "python:3.15-slim": ("slim", PYTHON),
    "python:3.15": ("full", PYTHON),
    "postgres:15": ("postgres", POSTGRES),
}


def start_docker(box: Box) -> None:
    """Start Docker in a network namespace of its own, so that its firewall does not affect Kubernetes."""
    box.run("""
        ip netns add docker
        ip -n docker link set lo up
        setsid nsenter --net=/run/netns/docker dockerd --data-root /w/docker > /w/state/log/docker 2>&1 &
    """)
    present = until(lambda: box.run("docker images --format 'table {{.Repository}}:{{.Tag}}'"), "Docker").split()
    remove_containers(box)  # of an interrupted run
    for name, (folder, instructions) in STAND_INS.items():
        if name not in present:
            box.run(
                f"tar -C /w/{folder} --exclude='./dev/*' --exclude=resolv.conf -c . | docker import - {folder}:root"
            )
        box.run(f"docker build -t {name} -f - /w/wheels", f"FROM {folder}:root{instructions}")
    entry = 'ENTRYPOINT ["/busybox", "sleep", "99999"]'
    box.run(f"tar -C /usr/bin -c busybox | docker import -c '{entry}' - {PAUSE_IMAGE}")


def remove_containers(box: Box) -> None:
    box.run("docker ps -aq | xargs -r docker rm -f; docker volume prune -af; docker network prune -f")


def pack_wheel(python: str, folder: Path) -> Path:
    """Make a wheel of the Quorate that a Python 3.15 has installed, which saves a compilation."""
    ask = "import importlib.metadata as m, quorate; print(quorate.__path__[0]); print(m.distribution('quorate')._path)"
    package, information = map(Path, subprocess.check_output([python, "-c", ask], text=True).splitlines())
    assert any(package.glob("*.cpython-315-*.so")), f"the images need a build for Python 3.15, which {python} lacks"
    installed = Distribution.at(information)
    name = f"quorate-{installed.version}"
    files = {
        str(path.relative_to(package.parent)): path.read_bytes()
        for path in sorted(package.rglob("*"))
        if path.is_file() and path.suffix != ".pyc"
    }
    metadata = {
        "METADATA": installed.read_text("METADATA") or installed.read_text("PKG-INFO"),
        "entry_points.txt": installed.read_text("entry_points.txt"),
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: false\n",
        "RECORD": "".join(f"{file},,\n" for file in files),
    }
    files |= {f"{name}.dist-info/{file}": text.encode() for file, text in metadata.items()}
    folder.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(folder / f"{name}-cp315-none-any.whl", "w") as wheel:
        for file, content in files.items():
            wheel.writestr(zipfile.ZipInfo(file), content)  # without a date, so that Docker's cache applies
    return Path(wheel.filename)


def first_stage(image: str) -> str:
    """Return the folder in /w/state that replaces the Dockerfile's first stage."""
    return f"stage-{image.rpartition(':')[2]}"


def build(box: Box, image: str, python: str) -> None:
    pack_wheel(python, box.state / first_stage(image) / "wheels")
    box.run(
        f"docker build -f examples/deploy/Dockerfile -t {image} --build-context build=/w/state/{first_stage(image)} ."
    )
