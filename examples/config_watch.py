"""Print the settings of a service, then print each change as it happens.

Run these commands in three terminals, in the same directory:

    quorate up
    python examples/config_watch.py
    quorate put config/rate 100

The watch starts at the revision of the initial read, so no change is missed between the two. It also survives leader
elections: try killing a node.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os

import quorate

# The address of the cluster that `quorate up` starts by default.
DEFAULT_URL = "quorate://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"


def follow(client: quorate.Client, prefix: str, max_changes: int | None) -> None:
    """Print the keys under a prefix, and then their changes."""
    client.wait_ready(math.inf)
    settings = client.range(prefix=prefix)
    for setting in settings:
        print(f"{text(setting.key)} = {text(setting.value)}", flush=True)
    print(f"read {len(settings)} setting(s) at revision {settings.revision}; waiting for changes", flush=True)

    with client.watch(prefix, prefix=True, revision=settings.revision) as events:
        for number, event in enumerate(events, 1):
            change = f"= {text(event.value)}" if event.kind is quorate.EventKind.PUT else "was deleted"
            print(f"{text(event.key)} {change}  (revision {event.revision})", flush=True)
            if number == max_changes:
                break


def text(data: bytes) -> str:
    """Decode a key or a value. The store holds bytes, which need not be UTF-8."""
    return data.decode(errors="replace")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--prefix", default="config/", help="key prefix to watch (default: %(default)s)")
    parser.add_argument(
        "--url", default=os.environ.get("QUORATE_URL", DEFAULT_URL), help="cluster URL (default: QUORATE_URL)"
    )
    parser.add_argument("--count", type=int, help="exit after this many changes (default: run until Ctrl-C)")
    args = parser.parse_args()
    with contextlib.suppress(KeyboardInterrupt), quorate.connect(args.url) as client:
        while True:
            # After a long outage, the cluster may no longer have all changes. Then read the settings again.
            with contextlib.suppress(quorate.Compacted, quorate.NoQuorum, quorate.Indeterminate):
                return follow(client, args.prefix, args.count)


if __name__ == "__main__":
    main()
