"""The listener for the process's own user, with the kernel's answers replaced, so that it needs no root.

``tests/net/config/test_access.py`` connects to a member as another user.
"""

from __future__ import annotations

import errno
import json
import select
import socket
import struct
from contextlib import ExitStack, closing

import pytest
import trio

from tercet.net.common import portable
from tercet.net.real import own_user
from tercet.net.real.world import RealConnection, RealListener, real_world

from tests.support.contract.streams import port_of
from tests.support.e2e.processes import TIMEOUT

OWN = 1000
GROUP = 1001
NOBODY = 65534
ALL_IDS = "0 0 1\n         1          1 4294967294\n"
UNKNOWN = ["rejected a connection whose user is unknown"]


@pytest.fixture(autouse=True)
def proc(monkeypatch, tmp_path):
    """Return the directory that stands in for /proc. It is empty, and the kernel reports users."""
    monkeypatch.setattr(portable, "_PROC", str(tmp_path))
    monkeypatch.setattr(RealListener, "reports_users", lambda listener: True)
    return tmp_path


def run_as(monkeypatch, user):
    monkeypatch.setattr(own_user, "credentials", lambda: (user, GROUP, (GROUP,)))


@pytest.mark.parametrize("admitted", [OWN, 0])
@pytest.mark.parametrize(
    ("other", "response", "warnings"),
    [
        (1, b"HTTP/1.1 403", ["rejected a connection of another user"]),
        (GROUP, b"HTTP/1.1 403", ["rejected a connection of another user"]),
        (None, b"HTTP/1.1 403", UNKNOWN),
        (OSError(errno.EMFILE, "Too many open files"), b"HTTP/1.1 503", UNKNOWN),
    ],
)
async def test_only_own_user_and_root_are_accepted(monkeypatch, admitted, other, response, warnings):
    answers = [other, admitted]

    def user(connection):
        if isinstance(answer := answers.pop(0), OSError):
            raise answer
        return answer

    monkeypatch.setattr(RealConnection, "user", user)
    run_as(monkeypatch, OWN)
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


async def warnings_about(monkeypatch, user, use):
    """Return the warnings about a connection of ``user``, which must be rejected, after ``use(socket)``."""
    answers = [user, 0]

    def answer(connection):
        assert select.select([connection._socket], [], [], TIMEOUT)[0]  # the data or the end has arrived
        return answers.pop(0)

    monkeypatch.setattr(RealConnection, "user", answer)
    lines = []
    world = real_world("test", write_log=lines.append, environment={})
    inner = await world.net.listen("127.0.0.1", 0)
    with trio.fail_after(TIMEOUT), closing(own_user.admit_only_own_user(world.probe, inner)) as listener:
        for _ in answers:
            with socket.create_connection(("127.0.0.1", port_of(listener.address))) as client:
                use(client)
        (await listener.accept()).close()
    assert answers == []
    return [json.loads(line)["msg"] for line in lines]


@pytest.mark.parametrize(
    ("use", "warnings"),
    [
        (lambda client: client.sendall(b"POST"), UNKNOWN),
        (lambda client: None, []),
        (lambda client: client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)), []),
    ],
    ids=["request", "check of the port", "check that ends with a reset"],
)
async def test_closed_connection_is_logged_if_it_had_a_request(monkeypatch, use, warnings):
    run_as(monkeypatch, OWN)
    assert await warnings_about(monkeypatch, None, use) == warnings


async def test_program_that_becomes_the_overflow_user_admits_no_stranger(monkeypatch):
    run_as(monkeypatch, OWN)
    warnings = await warnings_about(monkeypatch, NOBODY, lambda _: run_as(monkeypatch, NOBODY))
    assert warnings == ["rejected a connection of another user"]


@pytest.mark.parametrize(
    ("files", "user", "starts"),
    [
        ({"self/uid_map": "65534 0 1\n"}, NOBODY, False),
        ({"self/uid_map": "0 100000 65536\n"}, NOBODY, False),
        ({"self/uid_map": ""}, NOBODY, False),
        ({}, NOBODY, False),
        ({"self/uid_map": "1000 0 1\n"}, OWN, True),
        ({"self/uid_map": ALL_IDS}, NOBODY, True),
        ({"self/status": ""}, NOBODY, True),
        ({"self/uid_map": "1000 0 1\n", "sys/kernel/overflowuid": "1000\n"}, OWN, False),
        ({"self/uid_map": "1000 0 1\n", "sys/kernel/overflowuid": "0\n"}, OWN, False),
    ],
)
async def test_node_whose_user_stands_for_unmapped_ones_does_not_start(
    monkeypatch, proc, files, user, starts
):
    for name, text in files.items():
        (proc / name).parent.mkdir(parents=True, exist_ok=True)
        (proc / name).write_text(text)
    run_as(monkeypatch, user)
    world = real_world("test", environment={})
    with closing(await world.net.listen("127.0.0.1", 0)) as inner:
        if starts:
            assert own_user.admit_only_own_user(world.probe, inner) is not inner
        else:
            with pytest.raises(OSError, match=r"another user.*TERCET_SECRET.*--tls-dir.*--trusted-network"):
                own_user.admit_only_own_user(world.probe, inner)
