"""``quorate app run --reload``: detects changes to the Python files under the current directory."""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Generator
from pathlib import Path

__all__ = ["watch_files"]

_log = logging.getLogger("quorate.cli")


def watch_files(seconds: float) -> Generator[list[str]]:
    """Yield the changed files, if any, at about this interval. Use watchfiles if it is installed, or else poll."""
    try:
        import watchfiles

        logging.getLogger("watchfiles").setLevel(logging.WARNING)
        for changes in watchfiles.watch(
            ".", watch_filter=None, debounce=int(seconds * 1000), rust_timeout=int(seconds * 1000),
            yield_on_timeout=True, ignore_permission_denied=True,
        ):  # fmt: skip
            # Filter here, not in watchfiles, which would never time out while other files (a node's log) change.
            paths = {Path(os.path.relpath(path)) for _, path in changes if path.endswith(".py")}
            yield sorted(str(path) for path in paths if not any(map(_is_ignored, path.parents[:-1])))
    except ImportError:
        pass
    except (OSError, RuntimeError) as error:  # such as the inotify limit
        _log.warning("watchfiles has failed, so files are polled: %s", error)
    files = _python_files()
    while True:
        time.sleep(seconds)
        before, files = files, _python_files()
        yield sorted({str(path) for path, _ in before.items() ^ files.items()})


def _is_ignored(folder: Path) -> bool:
    """Return whether a folder is hidden or a virtual environment."""
    return folder.name.startswith(".") or os.path.exists(folder / "pyvenv.cfg")


def _python_files() -> dict[Path, int]:
    times: dict[Path, int] = {}
    for folder, folders, names in os.walk("."):
        folders[:] = [name for name in folders if not _is_ignored(Path(folder, name))]
        for path in (Path(folder, name) for name in names if name.endswith(".py")):
            with contextlib.suppress(OSError):  # removed in the meantime
                times[path] = path.stat().st_mtime_ns
    return times
