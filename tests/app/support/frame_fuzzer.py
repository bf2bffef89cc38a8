"""Feeds damaged streams of frames to a connection: `python tests/app/support/frame_fuzzer.py [SEED [COUNT]]`.

Whatever the bytes are, the connection raises nothing, keeps a bounded rest, and delivers the same messages however the
network splits them. An undamaged stream arrives whole.
"""

import asyncio
import logging
import random
import struct
import sys
from unittest.mock import Mock

import msgspec

from quorate.app.core._core import LAST, PART, PART_BYTES
from quorate.app.core.records.wire import Call, Cancel, Extra, Failure, Hello, Reply
from quorate.app.transport.budget import Budget
from quorate.app.transport.connection import Connection

FRAME_BYTES_MAX = 2 * PART_BYTES + 16
HEADERS = [
    0,
    1,
    3,
    4,
    4096,
    4097,
    FRAME_BYTES_MAX,
    FRAME_BYTES_MAX + 1,
    PART,
    LAST,
    PART | 4,
    PART | LAST | 4,
    2**32 - 1,
]


def connect(budget):
    """Return a connection, the messages that it receives, and its transport."""
    messages, transport = [], Mock()
    transport.get_write_buffer_size.return_value = 0

    def greeted(connection, greeting):
        connection.trusted = True

    connection = Connection(greeted, messages.extend, lambda connection: None, budget=budget)
    connection.connection_made(transport)
    return connection, messages, transport


async def write_stream(rng, budget):
    """Return some messages, and the writes of a connection that sends them."""
    connection, _, transport = connect(budget)
    connection.greet(Hello("app", "caller", b"proof"))
    messages = []
    for id in range(1, rng.randint(2, 40)):
        data = rng.randbytes(rng.choice([0, 1, 50]) if rng.random() < 0.97 else PART_BYTES + rng.randint(-60, 60))
        messages.append(rng.choice([
            Call(id, "Cart.add", b"anna", 7, 3, 5.0, data, ("Shop",), ("caller", id, 1), Extra({"a": "b"})),
            Reply(id, msgspec.Raw(msgspec.msgpack.encode(data))), Failure(id, "Moved", "text"), Cancel(id),
        ]))  # fmt: skip
        connection.send(messages[-1], now=rng.random() < 0.3)
    while connection._flushing:
        await asyncio.sleep(0)
    return messages, [call.args[0] for call in transport.write.call_args_list]


def damage(rng, writes):
    frames = [bytearray(write) for write in writes]
    for _ in range(rng.randint(1, 3)):
        frame = rng.choice(frames)
        at = rng.randrange(min(len(frame), rng.choice([12, 100, 1 << 20])) or 1)
        match rng.randrange(5):
            case 0:
                frame[:4] = struct.pack("<I", rng.choice(HEADERS))
            case 1:
                frame[at : at + 1] = rng.randbytes(1)
            case 2:
                del frame[at : at + rng.randint(1, 8)]
            case 3:
                frame[at:at] = rng.choice([rng.randbytes(4), b"\x91" * 2000, b"\xdd\xff\xff\xff\xff"])
            case 4:
                frames.insert(rng.randrange(len(frames)), frame.copy())
    return b"".join(frames)


def receive(budget, stream, next_size):
    """Return the encoded messages that a connection finds in a stream, and whether it is still open."""
    connection, messages, _ = connect(budget)
    at = 0
    while at < len(stream) and connection.open:
        buffer = connection.get_buffer(-1)
        piece = stream[at : at + min(next_size(), len(buffer))]
        buffer[: len(piece)] = piece
        connection.buffer_updated(len(piece))
        at += len(piece)
        assert len(connection._rest) < FRAME_BYTES_MAX + 4
    is_open = connection.open
    connection.connection_lost(None)
    return [msgspec.msgpack.encode(message) for message in messages], is_open


async def fuzz(seed, count):
    """Try ``count`` streams, each whole and with ten kinds of damage. Return how many were refused."""
    rng, budget, refused = random.Random(seed), Budget(), 0

    def any_size():
        return rng.choice([1, 3, 5, 100, 5000, 70_000])

    for _ in range(count):
        messages, writes = await write_stream(rng, budget)
        received, is_open = receive(budget, b"".join(writes), any_size)
        assert is_open
        assert sorted(received) == sorted(map(msgspec.msgpack.encode, messages))  # long ones may be overtaken
        for stream in (damage(rng, writes) for _ in range(10)):
            outcome = receive(budget, stream, lambda: 1 << 20)
            assert outcome == receive(budget, stream, any_size)
            refused += not outcome[1]
        assert budget.incomplete_bytes == 0
    return refused


if __name__ == "__main__":
    logging.disable()
    seed, count = map(int, [*sys.argv[1:], *["0", "5000"][len(sys.argv) - 1 :]])
    print(f"{asyncio.run(fuzz(seed, count))} of {10 * count} damaged streams were refused")
