"""A node logs nothing while it holds a lock, because the program's handler may be waiting for that lock."""

import logging
import threading
from pathlib import Path

import pytest

import quorate
from node.secret_files import quorate_secret


@pytest.mark.parametrize("shared", [False, True])
def test_handler_may_wait_for_a_thread_that_starts_the_node(
    shared: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    quorate_secret("new", secret := tmp_path / "secret")
    secret.chmod(0o644)  # so that the start logs a warning
    node = quorate.Node("a", data_dir=tmp_path / "a", listen="127.0.0.1:0", secret=secret, shared=shared)
    was_blocked = []

    class Waiting(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if "chmod" in record.getMessage():
                thread = threading.Thread(target=node.start)
                thread.start()
                thread.join(30)
                was_blocked.append(thread.is_alive())

    monkeypatch.setattr(logging.getLogger("quorate"), "handlers", [Waiting()])
    with node:
        assert was_blocked == [False]
