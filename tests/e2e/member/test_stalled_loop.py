"""A member whose event loop is blocked logs the stall and still stops on a second signal."""

from __future__ import annotations

import signal
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.e2e.processes import TIMEOUT, Cluster, wait_until

STALL_MESSAGE = "the event loop has stalled for 3 s"
#: A build with a bug: applying a Put never ends.
ENDLESS_PUT = """
from tercet.__main__ import main
from tercet.core.machine import Machine

def put(machine, payload):
    while True:
        pass

Machine._put = put
main()
"""


@pytest.mark.costly
def test_stalled_member_logs_the_stall_and_exits_on_a_second_signal(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    member = cluster.members[0]
    member.program = [sys.executable, "-P", "-c", ENDLESS_PUT]
    # The connection stays open, because the member drops a waiting request if its client disconnects.
    with cluster, closing(HTTPConnection(member.endpoint, timeout=TIMEOUT)) as connection:
        connection.request("POST", "/v3/kv/put", '{"key": "aw=="}')
        wait_until("the stall is logged", lambda: STALL_MESSAGE in member.log)

        def exits_on_signal() -> bool:
            assert member.process is not None
            member.process.send_signal(signal.SIGTERM)
            return not member.running()

        wait_until("the member exits", exits_on_signal)
