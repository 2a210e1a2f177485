"""A fault reaches a wrapped server or ends the campaign, and no server outlives its campaign."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from tercet.jepsen_like.campaign.plan import Plan
from tercet.jepsen_like.real import effects
from tercet.jepsen_like.real.nemesis import ObservingNemesis
from tercet.jepsen_like.real.port_reservation import HOST
from tercet.jepsen_like.real.processes import ProcessCluster
from tercet.jepsen_like.real.runner import run_plan_on_processes
from tercet.jepsen_like.real.world import Processes
from tercet.sim.faults.catalog import Fault

from tests.support.e2e.processes import wait_until
from tests.support.plugins.tiers import nightly

PAUSING_PARENT = """
import pathlib, signal
from tercet.jepsen_like.real.process_group import ProcessGroup

group = ProcessGroup(["sh", "-c", "sleep 600 & echo $! > pid; wait"], pathlib.Path("log"))
input()
group.send_signal(signal.SIGSTOP)
pathlib.Path("sent").touch()
input()
"""


def state_of(pid: str) -> str:
    """Return the state of a process as in proc(5). One that does not exist counts as a zombie."""
    try:
        return Path(f"/proc/{int(pid)}/stat").read_text().rpartition(") ")[2][0]
    except OSError:
        return "Z"


def wrapped(script: str, schedule: str, nodes: int = 1) -> Plan:
    against = shlex.join(["sh", "-c", script, "-"])
    return Plan.of(seed=1, nodes=nodes, seconds=1, workloads=["register"], schedule=schedule, against=against)


@pytest.mark.costly
def test_child_of_a_wrapper_is_paused_and_dies_with_a_killed_campaign(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    pid_file.touch()
    argv = [sys.executable, "-c", PAUSING_PARENT]
    with subprocess.Popen(argv, cwd=tmp_path, stdin=subprocess.PIPE, bufsize=0) as parent:
        assert parent.stdin is not None
        pid = wait_until("the child", pid_file.read_text)
        parent.stdin.write(b"\n")
        wait_until("the pause", lambda: state_of(pid) == "T" and (tmp_path / "sent").exists())
        parent.kill()
    wait_until("the exit", lambda: state_of(pid) == "Z")


@pytest.mark.costly
@pytest.mark.needs("etcd")
@pytest.mark.parametrize("script", ['etcd "$@"; echo done', nightly('exec timeout 600 etcd "$@"')])
def test_wrapped_server_is_killed_and_restarts(script: str) -> None:
    outcome = run_plan_on_processes(wrapped(script, "kill@0+100:n1")).outcome
    assert outcome.verdict != "invalid", outcome.reason
    assert outcome.faults_fired == {"kill": 1}


@pytest.mark.costly
@pytest.mark.needs("etcd")
@pytest.mark.parametrize("kind", ["kill", "pause"])
def test_signal_that_misses_the_server_ends_the_run(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(effects, "_EFFECT_SECONDS", 0.1)
    monkeypatch.setattr(effects, "_RESPONSE_SECONDS", 60)
    plan = wrapped(f'setsid etcd "$@" & echo $! > {tmp_path}/pid; wait', f"{kind}@0+100:n1")
    with pytest.raises(effects.NoEffect, match=f"{kind} had no effect.*process group"):
        run_plan_on_processes(plan)
    wait_until("the exit", lambda: state_of((tmp_path / "pid").read_text()) == "Z")


@pytest.mark.costly
@pytest.mark.needs("etcd")
def test_partition_of_members_that_avoid_the_relays_ends_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(effects, "_EFFECT_SECONDS", 0.1)
    monkeypatch.setattr(
        ProcessCluster, "peer_url", lambda self, name: f"http://{HOST}:{self.peer_ports[name]}"
    )
    with pytest.raises(effects.NoEffect, match="no known peer connects to n1, n2"):
        run_plan_on_processes(wrapped('exec etcd "$@"', "isolate@0+100:n1", nodes=2))


async def test_partition_counts_only_if_it_holds_back_data(tmp_path: Path, nursery: trio.Nursery) -> None:
    with ProcessCluster(tmp_path, 3) as cluster:
        world = Processes(cluster, nursery, seed=1)
        relays = [world.network.peer_relay(name, port) for name, port in cluster.peer_ports.items()]
        for relay in relays:
            nursery.start_soon(relay.run)
        world.retired = dict.fromkeys(cluster.names)  # so that healing starts no process
        nemesis = ObservingNemesis(world, cluster.names, lambda: None)
        nemesis.begin(Fault(0, "one-way", 1, ("n1", "n2")))
        nemesis.begin(Fault(0, "isolate", 1, ("n3",)))
        async with await trio.open_tcp_stream(HOST, relays[1].port) as stream:
            await stream.send_all(b"GET / HTTP/1.1\r\nX-PeerURLs: http://host:%d\r\n\r\n" % relays[0].port)
            await effects.require_relayed_peers(world.network, ["n2"])
        nemesis.heal()
        assert nemesis.observed() == {"one-way": 1}
