"""The one way to write a file that a user names: it appears whole and durable, or not at all."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import final

from quorate._process.system import sync_file
from quorate.errors import InvalidArgument, QuorateError
from quorate.storage._storage import sync_directory

__all__ = ["whole_file"]


@contextlib.contextmanager
def whole_file(
    path: Path, *, replace: bool = False, if_exists: QuorateError | None = None, mode: int = 0o600
) -> Iterator[Path]:
    """Yield the path to write to. If the block succeeds, that file is synced and becomes ``path``.

    The yielded path has the same name in a hidden folder, which the block may also use for other files. The folder is
    removed after an error, Ctrl-C, SIGTERM or SIGHUP. Without ``replace``, a file that exists before or after the
    block stays, and ``if_exists`` is raised. Raises InvalidArgument for a path that cannot be a regular file.
    """
    if_exists = if_exists or InvalidArgument(f"cannot write {path}: the file exists; choose another name")
    if str(path) == "-":
        raise InvalidArgument("cannot write to standard output ('-'), because the result is read back: name a file")
    if not replace and os.path.lexists(path):
        raise if_exists
    if not path.parent.is_dir():
        raise InvalidArgument(f"cannot write {path}: {path.parent} is not a directory; create it first")
    if path.exists() and not path.is_file():
        raise InvalidArgument(f"cannot replace {path}: expected a regular file; choose another name")
    target = path.resolve()  # a symbolic link stays, and leads to the new file
    folder = target.with_name(f".{target.name[:50]}.{secrets.token_hex(6)}.part")
    written = folder / target.name
    with _Termination() as termination:
        try:
            try:
                folder.mkdir(0o700)
            except OSError as error:
                raise OSError(error.errno, error.strerror, str(path)) from None
            yield written
            with written.open("rb") as file:
                with contextlib.suppress(PermissionError):  # FAT has no modes
                    os.fchmod(file.fileno(), mode)
                sync_file(file.fileno())
            termination.postpone()
            if replace:
                os.replace(written, target)
            else:
                try:
                    _rename_exclusively(written, target)
                except FileExistsError:
                    raise if_exists from None
        finally:
            termination.is_postponed = True
            shutil.rmtree(folder, ignore_errors=True)
        sync_directory(str(target.parent))


def _rename_exclusively(source: Path, target: Path) -> None:
    """Give a file a name that no other file has. Of two processes, one gets FileExistsError."""
    try:
        os.link(source, target)
    except FileExistsError:
        raise
    except OSError:  # the file system has no hard links, so an empty file holds the name for a moment
        target.touch(0o600, exist_ok=False)
        try:
            os.replace(source, target)
        except OSError:
            target.unlink()
            raise


@final
class _Termination:
    """Turns SIGTERM and SIGHUP into SystemExit, unless the program handles or ignores them, as under nohup."""

    def __init__(self) -> None:
        self.is_postponed = False
        """Whether a signal waits for the end of the context. A closing terminal sends SIGHUP twice."""
        self._exit: SystemExit | None = None
        is_main = threading.current_thread() is threading.main_thread()
        numbers = (signal.SIGTERM, signal.SIGHUP) if is_main else ()
        self._numbers = [number for number in numbers if signal.getsignal(number) is signal.SIG_DFL]

    def __enter__(self) -> _Termination:
        for number in self._numbers:
            signal.signal(number, self._handle)
        return self

    def __exit__(self, *exception: object) -> None:
        for number in self._numbers:
            signal.signal(number, signal.SIG_DFL)
        if self._exit is not None and not isinstance(exception[1], BaseException):
            raise self._exit

    def postpone(self) -> None:
        """Let further signals wait. Exit if one has come already, because a finalizer swallows exceptions."""
        self.is_postponed = True
        if self._exit is not None:
            raise self._exit

    def _handle(self, number: int, frame: object) -> None:
        self._exit = self._exit or SystemExit(128 + number)
        if not self.is_postponed:
            self.postpone()
