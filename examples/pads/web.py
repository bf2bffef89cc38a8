"""Shared notepads, written for one process. Only the last lines let them work in several.

    pip install starlette uvicorn websockets
    quorate up -- uvicorn web:application --workers 3
    python -m websockets ws://localhost:8000/pads/1      # in two more terminals; type some lines
    curl localhost:8000/pads/1

Files in the working directory take the place of a database.
"""

import asyncio
import hashlib
import json
import os
from contextlib import suppress
from pathlib import Path

from affinity import Affinity
from starlette import status
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route, WebSocketRoute
from starlette.types import Scope
from starlette.websockets import WebSocket, WebSocketDisconnect, WebSocketState


class Pad:
    def __init__(self, name: str) -> None:
        self.file = Path(f"pad-{hashlib.sha256(name.encode()).hexdigest()}.jsonl")
        self.file.touch()
        self.lines = [json.loads(line) for line in self.file.read_bytes().splitlines()]
        self.editors: dict[WebSocket, int] = {}  # how many lines each has received
        self.sending = asyncio.Lock()

    def append(self, line: str) -> None:
        with self.file.open("a", encoding="utf-8") as file:
            print(json.dumps(line), file=file)
        self.lines.append(line)

    async def update_editors(self) -> None:
        async with self.sending:
            for editor in list(self.editors):
                with suppress(WebSocketDisconnect):  # that editor's own handler removes it
                    await self.update(editor)

    async def update(self, editor: WebSocket) -> None:
        while editor.application_state is WebSocketState.CONNECTED:
            if (count := self.editors.get(editor, len(self.lines))) == len(self.lines):
                return
            self.editors[editor] += 1
            await editor.send_text(self.lines[count])


pads: dict[str, Pad] = {}


async def edit(editor: WebSocket) -> None:
    await editor.accept()
    name = editor.path_params["name"]
    pad = pads[name] = pads.get(name) or Pad(name)
    pad.editors[editor] = 0
    try:
        await pad.update_editors()
        while (message := await editor.receive())["type"] == "websocket.receive":  # also after a send has failed
            if message.get("text") is None:
                await editor.close(status.WS_1003_UNSUPPORTED_DATA)
                break
            pad.append(message["text"])
            await pad.update_editors()
    finally:
        del pad.editors[editor]
        if not pad.editors:
            del pads[name]  # another process may change the pad before this one opens it again


async def show(request: Request) -> JSONResponse:
    pad = pads.get(request.path_params["name"])
    return JSONResponse({"editors": len(pad.editors) if pad else 0, "process": os.getpid()})


api = Starlette(routes=[WebSocketRoute("/pads/{name}", edit), Route("/pads/{name}", show)])


def pad_of(scope: Scope) -> str | None:
    return scope["path"] if scope["path"].startswith("/pads/") else None


application = Affinity(api, key=pad_of)
