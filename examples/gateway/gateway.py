"""An API gateway with rate limits, a cache, flags, idempotency keys and partitions, and a node in each replica."""

import math
import os
from contextlib import asynccontextmanager
from typing import Annotated

import backend
import msgspec
from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import Field

import quorate.aio
from quorate import op

LEASE = float(os.environ.get("LEASE", "10"))  # seconds until others take over from a replica that hangs
DAY = 24 * 3600
Name = Annotated[str, Header(pattern=r"^[\w-]{1,100}$")]
Number = Annotated[int, Field(ge=0, le=10**12)]

name, peers, listen = os.environ["NODE"], os.environ["PEERS"].split(","), os.environ["LISTEN"]
node = quorate.aio.Node(name, peers=peers, listen=listen, data_dir=f"var/{name}", shared=True)
client = node.client()
limiter = client.limiter("api", rate=float(os.environ.get("RATE", "100")))
users = client.cache("users", backend.load_user)


class Flags(msgspec.Struct):
    greeting: str = "Hello"  # change it with `quorate put flags/greeting Welcome`


async def send_webhooks(partition: quorate.aio.Partition):
    """Send the changes of this partition's users in order. After a crash, the last batch may be sent again."""
    while not partition.stopping:
        if changes := await backend.changes_after(partition.number, int(partition.checkpoint or 0)):
            await users.invalidate_many(change.user for change in changes)  # in case `rename` has died halfway
            await backend.send_webhooks(changes, partition.token)
            await partition.commit(b"%d" % changes[-1].position)
        else:
            await partition.wait(1.0)


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with node, client:
        await client.wait_ready(math.inf)
        flags = await client.mapping("flags/", type=Flags)
        async with flags, client.partitions("changes", 64, send_webhooks, lease=LEASE) as partitions:
            yield {"flags": flags, "partitions": partitions}


async def limit_rate(x_customer: Name):
    if not (verdict := await limiter.hit(x_customer)):
        raise HTTPException(429, headers={"Retry-After": str(math.ceil(verdict.retry_after))})


app = FastAPI(lifespan=lifespan, dependencies=[Depends(limit_rate)])


@app.exception_handler(quorate.QuorateError)
async def ask_for_retry(request: Request, error: quorate.QuorateError):
    status = 409 if isinstance(error, quorate.LockBusy) else 503  # 409: the same request is still running
    return JSONResponse({"detail": type(error).__name__}, status, headers={"Retry-After": "1"})


@app.get("/users/{user}")
async def greet(user: Number, request: Request):
    if (name := await users.get(user)) is None:
        raise HTTPException(404)
    return f"{request.state.flags.value.greeting}, {name}"


@app.put("/users/{user}")
async def rename(user: Number, name: str, request: Request):
    await backend.rename_user(user, name, request.state.partitions.number(str(user)))
    await users.invalidate(user)


@app.post("/users/{user}/credits")
async def add_credits(user: Number, amount: Number, x_customer: Name, idempotency_key: Name):
    key = f"idempotency/{x_customer}/{idempotency_key}"
    # The lock keeps a retry from running beside the first attempt. An exception or a crash releases it.
    async with client.lock(key, timeout=0, lease=LEASE):
        if await client.get(key) is None:
            answer = {"user": user, "amount": amount, "approval": await backend.approve(user, amount)}
            # The effect and the answer share one commit, so an attempt that has outlasted its lock adds nothing twice.
            effects = op.increment(f"credits/{user}", amount), op.put(key, msgspec.json.encode(answer), ttl=DAY)
            await client.transaction().when(op.missing(key)).then(*effects).commit()
        answer = msgspec.json.decode((await client.get(key)).value)
    if (answer["user"], answer["amount"]) != (user, amount):
        raise HTTPException(422, "this Idempotency-Key belongs to another request")
    return answer
