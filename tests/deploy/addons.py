"""Stand-ins that run inside the box: DNS for headless services, and a provisioner of volumes.

Like CoreDNS, the name server keeps its answers for a while, also negative ones. It forwards nothing. While the file
/run/kube/no-dns exists, it knows no name.
"""

from __future__ import annotations

import json
import socket
import ssl
import struct
import threading
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

ADDRESS = "10.77.0.1"
CACHE_SECONDS = 5
HEADER_BYTES, TYPE_A, CLASS_IN, NAME_OF_QUESTION = 12, 1, 1, 0xC00C
FOUND, NO_SUCH_NAME = 0x8580, 0x8583

records: dict[str, list[tuple[str, str]]] = {}
"""The names and addresses of each EndpointSlice."""


def request(path: str, body: object = None) -> Any:
    context = ssl.create_default_context(cafile="/run/kube/cert")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the server's certificate is its own authority
    token = Path("/run/kube/token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    data = json.dumps(body).encode() if body else None
    return urllib.request.urlopen(
        urllib.request.Request(f"https://{ADDRESS}:6443{path}", data, headers), context=context
    )


def watch(path: str, handle: Callable[[Any, bool], None]) -> None:
    while True:
        try:
            for event in map(json.loads, request(f"{path}?watch=1")):
                handle(event["object"], event["type"] != "DELETED")
        except (OSError, KeyError) as error:
            print(error, flush=True)
        time.sleep(1)


def publish(endpoints: Any, exists: bool) -> None:
    metadata = endpoints["metadata"]
    service = f"{metadata['labels']['kubernetes.io/service-name']}.{metadata['namespace']}.svc.cluster.local"
    records[metadata["uid"]] = [
        (name, endpoint["addresses"][0])
        for endpoint in endpoints.get("endpoints") or []
        if exists and endpoint["conditions"].get("ready")
        for name in (service, f"{endpoint.get('hostname')}.{service}")
    ]


def provision(claim: Any, exists: bool) -> None:
    metadata = claim["metadata"]
    folder = Path("/w/state/volumes", metadata["uid"])
    if exists and not folder.exists():
        (folder / "lost+found").mkdir(0o700, parents=True)  # owned by root, as on a new ext4 disk
        anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        volume = {
            "capacity": claim["spec"]["resources"]["requests"],
            "accessModes": ["ReadWriteOnce"],
            "claimRef": {field: metadata[field] for field in ("name", "namespace", "uid")},
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
        }
        request("/api/v1/persistentvolumes", {"metadata": {"name": metadata["uid"]}, "spec": volume})


def answer(query: bytes, known: list[tuple[str, str]]) -> bytes:
    """Return the response to a query with one question (RFC 1035 §4.1)."""
    end, labels = HEADER_BYTES, []
    while length := query[end]:
        labels.append(query[end + 1 : end + 1 + length].decode())
        end += 1 + length
    addresses = [address for name, address in known if name == ".".join(labels)]
    head = struct.pack("!HHHIH", NAME_OF_QUESTION, TYPE_A, CLASS_IN, CACHE_SECONDS, 4)
    rows = [head + socket.inet_aton(address) for address in addresses if query[end + 2] == TYPE_A]
    header = query[:2] + struct.pack("!5H", FOUND if addresses else NO_SUCH_NAME, 1, len(rows), 0, 0)
    return header + query[HEADER_BYTES : end + 5] + b"".join(rows)


def main() -> None:
    for job in ("/apis/discovery.k8s.io/v1/endpointslices", publish), ("/api/v1/persistentvolumeclaims", provision):
        threading.Thread(target=watch, args=job, daemon=True).start()
    cache, expires_at = [], 0.0
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((ADDRESS, 53))
        while True:
            query, sender = server.recvfrom(1500)
            if time.monotonic() >= expires_at:
                cache = [record for group in list(records.values()) for record in group]
                expires_at = time.monotonic() + CACHE_SECONDS
            server.sendto(answer(query, [] if Path("/run/kube/no-dns").exists() else cache), sender)


if __name__ == "__main__":
    main()
