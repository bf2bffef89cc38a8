"""Old places of modules and classes, which pickles and programs may hold."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType


def keep_old_names(package: str, module: ModuleType, *names: str) -> None:
    """Let ``package._name`` lead to the module that has its contents now."""
    for name in names:
        sys.modules[f"{package}.{name}"] = module
        setattr(sys.modules[package], name, module)


def keep_thread_classes(module_name: str) -> None:
    """Let ``module.Lock`` lead to the twin of ``module.AsyncLock``, which is in the ``_sync`` folder now."""
    namespace = vars(sys.modules[module_name])
    package, _, stem = module_name.rpartition(".")

    def find_twin(name: str) -> object:
        if f"Async{name}" in namespace:
            twins = importlib.import_module(f"{package}._sync.{stem}")
            if name in twins.__all__:
                return getattr(twins, name)
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    namespace["__getattr__"] = find_twin
