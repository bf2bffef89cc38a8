"""Reads the signatures and annotations of a user's code, which may have names that only type checkers know.

``inspect`` evaluates all annotations of an object when it reads one. If that fails, these functions
return them as text, just as under ``from __future__ import annotations``. The caller resolves those that it needs.
"""

from __future__ import annotations

import annotationlib
import inspect
from collections.abc import Callable
from typing import Any

__all__ = ["read_annotations", "read_signature"]


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a function. Its annotations may be text."""
    try:
        return inspect.signature(function)
    except Exception:  # evaluating an annotation may raise anything
        return inspect.signature(function, annotation_format=annotationlib.Format.STRING)


def read_annotations(owner: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of a function or class, which may be text."""
    try:
        return inspect.get_annotations(owner)
    except Exception:  # evaluating an annotation may raise anything
        return annotationlib.get_annotations(owner, format=annotationlib.Format.STRING)
