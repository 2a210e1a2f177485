"""A rolling upgrade of three members from this checkout to a future build (``next_build``), under load."""

from __future__ import annotations

import json
import sys
import threading
import urllib.request
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPException
from itertools import count, cycle
from pathlib import Path
from typing import Any

import pytest

from tercet.core.apply_version import SUPPORTED, describe

from tests.support.e2e import next_build
from tests.support.e2e.processes import TIMEOUT, Cluster, Member, wait_until

OLD_VERSION, OLD_RANGE = SUPPORTED[-1], describe(SUPPORTED)
OLD_BUILD = [sys.executable, "-m", "tercet"]
NEW_BUILD = [sys.executable, "-P", next_build.__file__]
#: The corruption check runs throughout, so members that apply an entry differently raise an alarm.
FLAGS = ("--enable-v2", "--bcrypt-cost", "4", "--corrupt-check-time", "500ms")


def request(member: Member, path: str, body: bytes | None = None, method: str = "", token: str = "") -> str:
    """Return the body of the response. Raises ``OSError`` or ``HTTPException`` for any failure."""
    headers = {"Authorization": token} if token else {}
    sent = urllib.request.Request(f"http://{member.endpoint}{path}", body, headers, method=method or None)
    with urllib.request.urlopen(sent, timeout=TIMEOUT) as response:
        return str(response.read().decode())


def v3(member: Member, path: str, token: str = "", /, **fields: Any) -> dict[str, Any]:
    """Call the JSON gateway; return the response without its header."""
    body = json.dumps(fields).encode()
    response: dict[str, Any] = json.loads(request(member, f"/v3/{path}", body, token=token))
    response.pop("header", None)
    return response


def log_in(member: Member) -> str:
    return str(v3(member, "auth/authenticate", name="root", password="secret")["token"])


def encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


class Workload:
    """Writes to v3 keys, leases, users and v2 keys through each member in turn."""

    def __init__(self, members: list[Member]) -> None:
        self._members = members
        self._stopping = threading.Event()
        self.rounds: list[tuple[int, str]] = []  # number and member of each round that succeeded completely

    @contextmanager
    def running(self) -> Iterator[None]:
        thread = threading.Thread(target=self._run)
        thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            thread.join()

    def wait_for_all_members(self) -> None:
        """Wait until each member has served a round that began after this call."""
        start = len(self.rounds) + 1
        wait_until("every member serves the workload", lambda: len({n for _, n in self.rounds[start:]}) == 3)

    def _run(self) -> None:
        for number, member in zip(count(1), cycle(self._members)):
            if self._stopping.wait(0.05):
                return
            try:
                self._round(member, number)
            except (OSError, HTTPException):
                continue  # the member is restarting, or leadership is moving
            self.rounds.append((number, member.name))

    def _round(self, member: Member, number: int) -> None:
        token = log_in(member)
        key, leased = encoded(f"key{number}"), encoded(f"leased{number}")
        absent = {"key": key, "target": "CREATE", "create_revision": 0}
        v3(member, "kv/txn", token, compare=[absent], success=[{"request_put": {"key": key, "value": key}}])
        v3(member, "lease/grant", token, ID=number, TTL=3600)
        v3(member, "kv/put", token, key=leased, lease=number)
        v3(member, "kv/put", token, key=encoded(f"put{number}"), value=encoded("v"))
        if number % 2:
            v3(member, "lease/revoke", token, ID=number)
        node = json.loads(request(member, f"/v2/keys/key{number}", b"value=a", "PUT"))["node"]
        request(member, f"/v2/keys/key{number}?prevIndex={node['modifiedIndex']}", b"value=b", "PUT")
        v3(member, "auth/user/add", token, name=f"user{number}", password="secret")


def state(member: Member) -> dict[str, Any]:
    token = log_in(member)  # this goes through the log, so the member has applied all earlier writes
    leases = v3(member, "lease/leases", token).get("leases", [])
    return {
        "keys": v3(member, "kv/range", token, key=encoded("\0"), range_end=encoded("\0"), serializable=True),
        "history": v3(member, "maintenance/hashkv", token),
        "leases": sorted(lease["ID"] for lease in leases),
        "users": v3(member, "auth/user/list", token)["users"],
        "v2": json.loads(request(member, "/v2/keys/?recursive=true&sorted=true"))["node"]["nodes"],
    }


@pytest.mark.costly
def test_rolling_upgrade_keeps_members_equal_and_activates_the_version_last(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, flags=FLAGS)
    first, second, last = members = cluster.members
    for member in members:
        member.program = OLD_BUILD
    workload = Workload(members)

    def restart(member: Member, build: list[str]) -> None:
        assert member.stop() == 0
        member.program = build
        member.start()
        cluster.wait_healthy()
        workload.wait_for_all_members()

    def versions() -> set[int]:
        return {member.apply_versions()[0] for member in members}

    def new_leader_waits_for_last() -> bool:
        """Only a new build polls for the new version, so move leadership away from the old one."""
        if cluster.leader() is last:
            restart(last, OLD_BUILD)
        return f"{last_id:x}: {OLD_RANGE}" in first.log + second.log

    with cluster:
        last_id = int(last.status()["header"]["member_id"])
        v3(first, "auth/user/add", name="root", password="secret")
        v3(first, "auth/role/add", name="root")
        v3(first, "auth/user/grant", user="root", role="root")
        v3(first, "auth/enable")
        with workload.running():
            workload.wait_for_all_members()
            # The last member is upgraded and rolled back first, which is allowed before the activation.
            steps = ((last, NEW_BUILD), (last, OLD_BUILD), (first, NEW_BUILD), (second, NEW_BUILD))
            for member, build in steps:
                restart(member, build)
                assert versions() == {OLD_VERSION}
            wait_until("the leader waits for the old member", new_leader_waits_for_last)
            assert versions() == {OLD_VERSION}
            before = len(workload.rounds)
            restart(last, NEW_BUILD)
            wait_until("the new version is active", lambda: versions() == {next_build.VERSION})
            workload.wait_for_all_members()

        found = [state(member) for member in members]
        assert found[0] == found[1] == found[2]
        keys = {one["key"]: one.get("value", "") for one in found[0]["keys"]["kvs"]}
        values = [b64decode(keys[encoded(f"put{number}")]) for number, _ in workload.rounds]
        assert set(values[:before]) == {b"v"} and set(values[-3:]) == {b"v" + next_build.SUFFIX}
        assert values == sorted(values), "the effect of a Put changes once"
        v2 = {node["key"]: node["value"] for node in found[0]["v2"]}
        for number, _ in workload.rounds:
            assert encoded(f"key{number}") in keys and v2[f"/key{number}"] == "b"
            assert (encoded(f"leased{number}") in keys) == (number % 2 == 0)
            assert f"user{number}" in found[0]["users"]
        assert v3(first, "maintenance/alarm", log_in(first), action="GET") == {}

        assert last.stop() == 0
        last.program = OLD_BUILD
        last.start()
        assert last.process is not None and last.process.wait(TIMEOUT) == 1
        assert f"requires apply version {next_build.VERSION}, but this build supports {OLD_RANGE}" in last.log
