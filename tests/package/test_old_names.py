"""Old names of modules and classes can still be imported, because pickles and programs may use them."""

from __future__ import annotations

import importlib
import pickle
import subprocess
import sys

import pytest

from sync_faces import CLIENT, SOURCES, module_of, twin_of

OLD_NAMES = {
    "quorate.raft._codec": "decode",
    "quorate.raft._configuration": "decode_configuration",
    "quorate.raft._events": "Tick",
    "quorate.raft._log": "RaftLog",
    "quorate.raft._messages": "Message",
    "quorate.raft._update": "Update",
    "quorate.ring._ketama": "Ketama",
    "quorate.ring._placed": "Placed",
    "quorate.ring._places": "Maglev",
    "quorate.ring._slots": "SlotMap",
    "quorate.storage._io": "Faults",
    "quorate.storage._log": "Log",
    "quorate.storage._replay": "Replayed",
    "quorate.storage._snapshot": "SnapshotReader",
    "quorate.store._commands": "put",
    "quorate.store._deadlines": "SessionDeadlines",
    "quorate.store._decode": "decode_key",
    "quorate.store._read": "encoded",
    "quorate.store._reader": "KeyValue",
}


@pytest.mark.parametrize(("module", "name"), OLD_NAMES.items())
def test_old_module_name_can_be_imported(module: str, name: str) -> None:
    program = f"import {module}; {module}.{name}; from {module} import {name}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("source", [path for path in SOURCES if path != CLIENT], ids=module_of)
def test_class_for_threads_is_found_beside_its_asyncio_twin(source) -> None:
    module, twins = module_of(source), importlib.import_module(module_of(twin_of(source)))
    for name in twins.__all__:
        assert pickle.loads(f"c{module}\n{name}\n.".encode()) is getattr(twins, name)
    assert not hasattr(importlib.import_module(module), "Missing")
