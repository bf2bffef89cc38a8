"""Log formats. A line has the time, the level, the message, and then fields.

``text``: ``2026-01-01T00:00:00.000Z INFO leader node=a leader=b term=3``; ``json``: the same as one object per line.
``extra={"fields": {...}}`` passes the fields. Records of other libraries have none.
"""

from __future__ import annotations

import json
import logging
import time
from typing import Any, TextIO

from quorate.cli import visible

__all__ = ["JsonFormatter", "TextFormatter", "configure_logging"]


def _timestamp(record: logging.LogRecord) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.msecs):03d}Z"


def _fields(record: logging.LogRecord) -> dict[str, Any]:
    fields = getattr(record, "fields", None)
    return fields if isinstance(fields, dict) else {}


def _quoted(value: Any) -> str:
    text = "" if value is None else str(value)
    is_plain = text and all(char.isprintable() and char not in ' "=' for char in text)
    return text if is_plain else json.dumps(text, ensure_ascii=False)


class TextFormatter(logging.Formatter):
    """``key=value`` after the message. Values with spaces are quoted."""

    def format(self, record: logging.LogRecord) -> str:
        parts = [_timestamp(record), record.levelname, visible(record.getMessage().replace("\n", " "))]
        parts += [f"{name}={_quoted(value)}" for name, value in _fields(record).items()]
        if record.exc_info:
            parts.append(f"trace={_quoted(self.formatException(record.exc_info))}")
        return " ".join(parts)


class JsonFormatter(logging.Formatter):
    """One JSON object per line: ``time``, ``level``, ``message``, and the fields."""

    def format(self, record: logging.LogRecord) -> str:
        document = {
            "time": _timestamp(record),
            "level": record.levelname,
            "message": record.getMessage(),
            **_fields(record),
        }
        if record.exc_info:
            document["trace"] = self.formatException(record.exc_info)
        return json.dumps(document, ensure_ascii=False, default=str)


def configure_logging(stream: TextIO, *, level: str, log_format: str) -> logging.Logger:
    """Write the log of ``quorate`` to ``stream``, and return its logger."""
    handler = logging.StreamHandler(stream)
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    log = logging.getLogger("quorate")
    log.handlers[:] = [handler]
    log.propagate = False
    log.setLevel(level.upper())
    return log
