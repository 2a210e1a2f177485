"""The order in which waiting responses get memory."""

from __future__ import annotations

import trio
from trio.testing import wait_all_tasks_blocked

from tercet.net.common.response_memory import MEMBER_BYTES, Account, ResponseMemory


async def test_request_does_not_wait_for_a_crowd_of_streams_whose_clients_never_read() -> None:
    memory, served, has_room = ResponseMemory(), list[Account](), trio.Event()

    async def stream() -> None:
        account = Account(memory, lambda: None)
        await account.reserve(MEMBER_BYTES)
        served.append(account)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(memory.run, trio.sleep)
        reader = Account(memory, lambda: None)
        for number in range(100):
            nursery.start_soon(stream)
            await wait_all_tasks_blocked()
            if number == 50:
                reader.when_room(MEMBER_BYTES, has_room.set)
        for _ in range(4):
            served.pop(0).close()
            await wait_all_tasks_blocked()
        assert has_room.is_set()
        nursery.cancel_scope.cancel()
