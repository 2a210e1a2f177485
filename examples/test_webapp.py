"""Run ``webapp.py`` under gunicorn against a real three-member cluster."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx

import tercet

TIMEOUT = 60  # seconds; only a failing test waits so long
WORKERS, THREADS = 2, 16


@contextmanager
def gunicorn(endpoints: str) -> Iterator[httpx.Client]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [
            sys.executable, "-m", "gunicorn", "--preload", f"--workers={WORKERS}", f"--threads={THREADS}",
            "--keep-alive=0", f"--bind=fd://{listener.fileno()}", f"--pythonpath={Path(__file__).parent}",
            "--graceful-timeout=1", "webapp:app",
        ]  # fmt: skip
        variables = os.environ | {"ETCDCTL_ENDPOINTS": endpoints}
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with subprocess.Popen(command, env=variables, pass_fds=[listener.fileno()]) as server:
            try:
                with httpx.Client(base_url=url, timeout=TIMEOUT, trust_env=False) as web:
                    yield web
            finally:
                server.terminate()


def repeat_until(step: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not step():
        assert time.monotonic() < deadline


def test_workers_share_the_lock_and_settings_through_a_leader_kill() -> None:
    tickets: list[int] = []
    failures: list[str] = []
    greetings: dict[int, str] = {}

    def buy() -> bool:
        response = web.post("/tickets")
        if response.status_code in (409, 503):
            failures.append(response.text)
            return False
        tickets.append(response.raise_for_status().json()["ticket"])
        if len(tickets) >= 2 * THREADS and kill.pop("leader", False):
            cluster.crash(leader)  # the other threads hold the lock or wait for it
        return True

    def all_workers_greet_with(greeting: str) -> bool:
        found = web.get("/").json()
        greetings[found["worker"]] = found["greeting"]
        return list(greetings.values()) == [greeting] * WORKERS

    with tercet.LocalCluster() as cluster:
        leader = cluster.leader
        kill = {"leader": leader}
        # The leader comes first, so that every worker also loses its connection.
        endpoints = [cluster.endpoint(name) for name in sorted(cluster.members, key=lambda n: n != leader)]
        with gunicorn(",".join(endpoints)) as web, tercet.connect_sync(endpoints, timeout=TIMEOUT) as db:
            db.put("web/settings/greeting", "before", idempotent=True)
            repeat_until(lambda: all_workers_greet_with("before"))
            with ThreadPoolExecutor(THREADS) as pool:
                list(pool.map(repeat_until, [buy] * 6 * THREADS))
            assert not kill and cluster.leader != leader
            db.put("web/settings/greeting", "after", idempotent=True)
            repeat_until(lambda: all_workers_greet_with("after"))
            last = int(db.get("web/last-ticket") or "0")
    assert len(set(tickets)) == len(tickets) == 6 * THREADS
    assert len(tickets) <= last <= len(tickets) + len(failures)
