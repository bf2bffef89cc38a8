"""Summarizes the documents of many tenants with a model that all of them share. web.py is its HTTP API."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Annotated, Literal

import httpx
from pydantic import BaseModel, Field

import quorate.app as q

app = q.App("pipeline")

model = app.limit("model", concurrency=20, rate=q.Rate(50, per=1))
imports = app.limit("imports", per_group=3)


class Document(BaseModel):
    chunks: Annotated[list[Annotated[str, Field(max_length=400)]], Field(min_length=1, max_length=1000)]


class Progress(BaseModel):
    stage: Literal["analyzing", "summarizing", "approving"]
    done: int = 0
    total: int = 0


@app.error
class Rejected(Exception):
    """A person has rejected the summary."""


@app.lifespan
async def resources() -> AsyncIterator[dict[str, object]]:
    async with httpx.AsyncClient(base_url=os.environ["PROVIDER_URL"], timeout=30, trust_env=False) as provider:
        yield {"provider": provider}


@app.workflow(limit=imports)
class Import(q.Workflow[Document, str]):
    provider: httpx.AsyncClient
    progress = q.Output(Progress)
    tokens = q.Output(str)
    approved = q.Signal(bool)

    async def run(self, document: Document) -> str:
        self.done, self.total = 0, len(document.chunks)
        topics = await q.map(self.analyze_and_report, document.chunks, window=20)
        await self.progress.emit(Progress(stage="summarizing"))
        summary = await self.summarize(topics)
        await self.progress.emit(Progress(stage="approving"))
        if not await self.approved.wait(timeout=timedelta(days=7)):
            raise Rejected("the summary was rejected")
        return summary

    async def analyze_and_report(self, chunk: str) -> str:
        topic = await self.analyze(chunk)
        self.done += 1
        await self.progress.emit(Progress(stage="analyzing", done=self.done, total=self.total))
        return topic

    @q.step(limit=model)
    async def analyze(self, chunk: str) -> str:
        async with self.ask("/analyze", chunk) as response:
            return (await response.aread()).decode()

    @q.step(limit=model)
    async def summarize(self, topics: list[str]) -> str:
        words = []
        async with self.ask("/summarize", " ".join(topics)) as response:
            async for word in response.aiter_lines():
                await self.tokens.emit(word)
                words.append(word)
        return " ".join(words)

    @asynccontextmanager
    async def ask(self, path: str, text: str) -> AsyncIterator[httpx.Response]:
        async with self.provider.stream("POST", path, content=text) as response:
            if response.status_code == 429:
                await model.pause(seconds := float(response.headers["Retry-After"]))
                raise q.RetryAfter(seconds)
            if response.status_code == 400:
                raise q.GiveUp((await response.aread()).decode())
            yield response.raise_for_status()
