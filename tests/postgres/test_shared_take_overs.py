"""A worker commits the hand-overs that have queued up in one go."""

import asyncio
from unittest.mock import Mock

import msgspec

from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from postgres.ledger import PATIENCE, make_app
from quorate import aio
from quorate.app.core.records.wire import HandOver


@in_event_loop
async def test_sixteen_hand_overs_need_two_epochs(postgres):
    async def hand_over_each_slot(worker, message):
        receiver = await second_started
        await until(
            lambda: all(receiver._placer.is_expected(slot[:2], receiver._watcher.table) for slot in message.slots)
        )
        answers = [Mock() for _ in message.slots]
        for slot, answer in zip(message.slots, answers, strict=True):
            receiver.receive_slots(HandOver(0, (slot,), message.revision), answer)
        await until(lambda: all(answer.called for answer in answers))
        epochs = [msgspec.msgpack.decode(answer.call_args.args[0].value)[0] for answer in answers]
        rounds.append(epochs)
        return epochs

    rounds, second_started = [], asyncio.get_running_loop().create_future()
    async with (
        aio.connect(postgres.store_url(), timeout=PATIENCE) as client,
        make_app(slots=32)[0].run(client, name="w1", ttl=30) as first,
    ):
        await until(lambda: len(first.host.owned), 32)
        first.membership._ask_to_take_over = hand_over_each_slot
        async with make_app(slots=32)[0].run(client, name="w2", ttl=30) as second:
            await until(lambda: second.membership._placer is not None)
            second_started.set_result(second.membership)
            await until(lambda: sum(map(len, rounds)), 16)
    assert all(min(epochs) > 0 and len(set(epochs)) <= 2 for epochs in rounds)
