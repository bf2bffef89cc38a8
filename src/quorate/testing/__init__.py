"""Tools to test your own system: real and simulated clusters, faults, histories, a linearizability checker.

- :func:`run_app`: your app in the test's process, with fakes and a clock to advance. It needs msgspec.
- :func:`run_app_sync`: the same for tests that are not ``async``.
- :func:`run_inline`: tasks run inside ``enqueue``, without a worker.
- :func:`capture`: tasks are checked and listed, but do not run.
- :func:`explore`: a test of your workflows, repeated with each fault at each step. It needs msgspec.
- :class:`ProcessCluster`: real nodes, one process each, to kill, pause and start again.
- :class:`SimCluster`: the Raft core in simulated time, driven by one seed, with your state machine.
- :class:`MixedReplicas`: the old and the new code of a replicated class on one log. It needs msgspec.
- :class:`History` and :func:`check`: record what clients saw, and judge it.
- :class:`FlowRig`: recipes on a real store, one step at a time, with an interruption at any wait.
- :class:`PostgresServer` and :class:`PgBouncer`: real servers for apps that keep their state in PostgreSQL.
- :class:`StateStoreSuite`: the tests that every store of components must pass. It needs msgspec.
- The pytest fixtures ``quorate_app``, ``quorate_cluster`` and ``sim_cluster``: see :mod:`quorate.testing.fixtures`.

Names are imported on first use, because every pytest run of an environment with Quorate imports this package.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from quorate.testing.apps import AppRig as AppRig
    from quorate.testing.apps import ManualClock as ManualClock
    from quorate.testing.apps import run_app as run_app
    from quorate.testing.capturing import CapturedTask as CapturedTask
    from quorate.testing.capturing import capture as capture
    from quorate.testing.exploration import Exploration as Exploration
    from quorate.testing.exploration import explore as explore
    from quorate.testing.findings import ExplorationFailed as ExplorationFailed
    from quorate.testing.findings import Finding as Finding
    from quorate.testing.flows import FlowClient, FlowRig, FlowTask
    from quorate.testing.history import NEVER, History, Operation
    from quorate.testing.inline import run_inline as run_inline
    from quorate.testing.linearizability import MUTEX, REGISTER, Model, Verdict, check
    from quorate.testing.mixed_replicas import MixedReplicas as MixedReplicas
    from quorate.testing.postgres import PgBouncer, PostgresServer
    from quorate.testing.processes import ProcessCluster
    from quorate.testing.simulation.cluster import SimCluster
    from quorate.testing.simulation.failure import SimulationFailed
    from quorate.testing.simulation.profiles import PROFILES, Profile
    from quorate.testing.simulation.seeds import Outcome, find_violation, run_many, run_seed
    from quorate.testing.simulation.state_machine import Registers, StateMachine
    from quorate.testing.stores import StateStoreSuite as StateStoreSuite
    from quorate.testing.sync_apps import SyncRig as SyncRig
    from quorate.testing.sync_apps import run_app_sync as run_app_sync
    from quorate.testing.workflows import replay as replay

__all__ = [
    "MUTEX",
    "NEVER",
    "PROFILES",
    "REGISTER",
    "FlowClient",
    "FlowRig",
    "FlowTask",
    "History",
    "Model",
    "Operation",
    "Outcome",
    "PgBouncer",
    "PostgresServer",
    "ProcessCluster",
    "Profile",
    "Registers",
    "SimCluster",
    "SimulationFailed",
    "StateMachine",
    "Verdict",
    "check",
    "find_violation",
    "run_many",
    "run_seed",
]

_MODULES = (
    "flows",
    "history",
    "linearizability",
    "postgres",
    "processes",
    "simulation.cluster",
    "simulation.failure",
    "simulation.profiles",
    "simulation.seeds",
    "simulation.state_machine",
)
_NEED_MSGSPEC = {
    "AppRig": "apps",
    "CapturedTask": "capturing",
    "Exploration": "exploration",
    "ExplorationFailed": "findings",
    "Finding": "findings",
    "ManualClock": "apps",
    "MixedReplicas": "mixed_replicas",
    "StateStoreSuite": "stores",
    "SyncRig": "sync_apps",
    "capture": "capturing",
    "explore": "exploration",
    "replay": "workflows",
    "run_app": "apps",
    "run_app_sync": "sync_apps",
    "run_inline": "inline",
}
"""These names are not in ``__all__``, so that ``import *`` works without msgspec."""


def __getattr__(name: str) -> Any:
    if name in _NEED_MSGSPEC:
        return getattr(importlib.import_module(f"{__name__}.{_NEED_MSGSPEC[name]}"), name)
    if name in __all__:
        for module_name in _MODULES:
            module = importlib.import_module(f"{__name__}.{module_name}")
            if name in module.__all__:
                return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
