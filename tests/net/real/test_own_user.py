"""The listener for the process's own user, with the kernel's answers replaced, so that it needs no root.

``tests/net/config/test_access.py`` connects to a member as another user.
"""

from __future__ import annotations

import errno
import json
from contextlib import ExitStack, closing

import pytest
import trio

from tercet.net.real import own_user
from tercet.net.real.world import RealConnection, RealListener, real_world

from tests.support.contract.streams import port_of
from tests.support.e2e.processes import TIMEOUT

OWN = 1000
GROUP = 1001


@pytest.mark.parametrize("admitted", [OWN, 0])
@pytest.mark.parametrize(
    ("other", "response", "warnings"),
    [
        (1, b"HTTP/1.1 403", ["rejected a connection of another user"]),
        (GROUP, b"HTTP/1.1 403", ["rejected a connection of another user"]),
        (None, b"", []),
        (OSError(errno.EMFILE, "Too many open files"), b"", ["rejected a connection whose user is unknown"]),
    ],
)
async def test_only_own_user_and_root_are_accepted(monkeypatch, admitted, other, response, warnings):
    answers = [other, admitted]

    def user(connection):
        if isinstance(answer := answers.pop(0), OSError):
            raise answer
        return answer

    monkeypatch.setattr(RealListener, "reports_users", lambda listener: True)
    monkeypatch.setattr(RealConnection, "user", user)
    monkeypatch.setattr(own_user, "credentials", lambda: (OWN, GROUP, (GROUP,)))
    lines = []
    world = real_world("test", write_log=lines.append, environment={})
    inner = await world.net.listen("127.0.0.1", 0)
    with trio.fail_after(TIMEOUT), ExitStack() as stack:
        listener = stack.enter_context(closing(own_user.admit_only_own_user(world.probe, inner)))
        first, second = [
            stack.enter_context(closing(await world.net.connect("127.0.0.1", port_of(listener.address))))
            for _ in range(2)
        ]
        await stack.enter_context(closing(await listener.accept())).send_all(b"admitted")
        assert await second.receive(100) == b"admitted"
        received = b""
        while part := await first.receive(1000):
            received += part
        assert received[:12] == response
    assert [json.loads(line)["msg"] for line in lines] == warnings
    with pytest.raises(trio.ClosedResourceError):
        await inner.accept()
