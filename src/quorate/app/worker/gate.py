"""Lets a caller only read until it has proved its right to write; see ``transport/tokens.py``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, final

import msgspec

from quorate.app.admin import requests
from quorate.app.core.records.failures import encode_error
from quorate.app.core.records.wire import ADMIN, PING, Call, Cancel, Credit, Extra, Message, Reply
from quorate.app.limits.records import PREFIX
from quorate.app.model.context import READ_ONLY
from quorate.app.model.definition import Definition
from quorate.app.placement.writers import Writers
from quorate.app.transport.connection import Connection
from quorate.app.transport.server import Receiver
from quorate.app.transport.tokens import PROVE, UNPROVED, Proof
from quorate.errors import QuorateError

__all__ = ["Gate"]

READS_OF_LIMITS: Final = ("look", "rivals")
"""The other reads and streams of a limit take and return permits."""


@final
class Gate:
    """Stands before the ``receiver`` of one connection. After the proof, messages bypass it."""

    def __init__(
        self, connection: Connection, receiver: Receiver, writers: Writers, definitions: Mapping[str, Definition]
    ) -> None:
        self._connection, self._receiver = connection, receiver
        self._writers, self._definitions = writers, definitions
        self._refusal = UNPROVED
        self._checking: asyncio.Task[None] | None = None
        # Sending through the tunnel is a write to the app's tables.
        self.receive: Callable[[list[Message]], None] = receiver.receive if connection.is_tunneled else self._filter

    def leave(self) -> None:
        """See ``Receiver``."""
        self._receiver.leave()

    def close(self) -> None:
        """See ``Receiver``."""
        if self._checking is not None:
            self._checking.cancel()
        self.receive = self._receiver.receive  # ends a reference cycle; nothing arrives any more
        self._receiver.close()

    def _filter(self, messages: list[Message]) -> None:
        allowed: list[Message] = []
        for message in messages:
            if isinstance(message, Call) and message.method == PROVE and self._checking is None:
                self._checking = asyncio.get_running_loop().create_task(self._check(message))
            elif isinstance(message, (Cancel, Credit)):
                allowed.append(message)
            elif isinstance(message, Call) and self._only_reads(message):
                # Pass on no part of `extra` that stands for a message or a step. The header restricts nested calls.
                headers = None if message.extra is None else message.extra.headers
                message.extra = Extra({**(headers or {}), READ_ONLY: "1"})
                allowed.append(message)
            elif message.id:
                self._send(msgspec.structs.replace(self._refusal, id=message.id))
                self._send(UNPROVED)  # the id 0 asks for a proof
        if allowed:
            self._receiver.receive(allowed)

    def _only_reads(self, call: Call) -> bool:
        if call.method in (PING, ADMIN):
            return call.method == PING or requests.only_reads(call.arguments)
        component, _, name = call.method.partition(".")
        definition = self._definitions.get(component)
        if definition is None or (method := definition.methods.get(name)) is None:
            return True  # the host answers that it has no such method
        return name in READS_OF_LIMITS if component.startswith(PREFIX) else method.is_read or method.is_stream

    async def _check(self, call: Call) -> None:
        try:
            proof = msgspec.msgpack.decode(call.arguments, type=Proof)
            self._refusal = proof.refusal or UNPROVED
            if is_accepted := proof.row is not None and await self._writers.accepts(proof.row, proof.token):
                self.receive = self._receiver.receive
            self._send(Reply(call.id, msgspec.Raw(msgspec.msgpack.encode(is_accepted))))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self._connection.abort(f"it sent a proof that cannot be read: {error}")
        except QuorateError as error:
            self._send(encode_error(call.id, error))
        finally:
            self._checking = None

    def _send(self, answer: Message) -> None:
        if self._connection.is_congested:
            self._connection.abort("it does not read its refusals")
        elif self._connection.open:
            self._connection.send(answer)
