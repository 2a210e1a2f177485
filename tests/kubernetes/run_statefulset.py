"""Execute docs/statefulset.md on Kubernetes; ``python -m tests.tools statefulset`` runs this script as root.

Every ``sh`` block runs verbatim, while one client writes. After the installation, a comment before each block
lists what to check:

- ``N voters``: the members afterwards. Each must have all acknowledged writes.
- ``stopped``: the procedure continues in the next block.
- ``writes continue``: the client does not pause for long.
- ``after NAME`` and ``then NAME``: a method of ``GuideRun`` to call before or after the block.

The logs remain in the directory given as the argument. Read them with ``journalctl -D host1/journal``.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import tercet

from .cluster import CONTROL_PLANE_NODE, IMAGE, NEXT_IMAGE, kubectl, kubernetes_cluster, shell
from tests.support.e2e.background_writer import BackgroundWriter
from tests.support.e2e.processes import wait_until
from tests.support.e2e.systemd_hosts import SystemdHost
from tests.support.paths import DOCS, ROOT

STEP = re.compile(r"(?:<!-- check: ([^\n]*) -->\n)?```sh\n(.*?)```", re.DOTALL)
PODS = ("tercet-0", "tercet-1", "tercet-2")
#: The longest time without an acknowledged write while a quorum is up.
GAP_SECONDS_MAX = 10.0


def connect(host: str) -> tercet.SyncClient:
    url = f"https://{host}.tercet.svc.cluster.local:2379"
    return tercet.connect_sync(url, tls="certs", user="app")


def field_of(resource: str, path: str) -> str:
    return kubectl(f"get {resource} --output jsonpath={{{path}}}")


def voter_ids() -> set[int]:
    with connect("tercet-0.members") as client:
        return {member.id for member in client.members() if not member.is_learner}


def can_evict(pod: str) -> bool:
    time.sleep(1)  # callers poll, and kubectl is expensive
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    path = f"/api/v1/namespaces/tercet/pods/{pod}/eviction?dryRun=All"
    command = ["kubectl", "create", "--raw", path, "-f", "-"]
    done = subprocess.run(command, input=json.dumps(eviction), capture_output=True, text=True)
    assert done.returncode == 0 or "disruption budget" in done.stderr, done.stderr
    return done.returncode == 0


def wait_for_dns(pod: str) -> None:
    """Wait until a pod's name has its current address. CoreDNS caches that of a replaced pod for 30 s."""
    address = field_of(f"pod/{pod}", ".status.podIP")
    command = f"getent hosts {pod}.members.tercet.svc.cluster.local"
    wait_until(f"{pod} resolves to {address}", lambda: address in subprocess.getoutput(command).split())


class GuideRun:
    """The steps after the installation, with their faults and checks."""

    def __init__(self, nodes: dict[str, SystemdHost], writer: BackgroundWriter, helpers: str) -> None:
        self._nodes = nodes
        self._writer = writer
        self._helpers = helpers
        self._measured_until = time.monotonic()
        self._reported_failures = 0
        self._backup_began = 0.0
        self.forgotten_writes = 0

    def run_step(self, checks: str, script: str) -> None:
        print(f"\n--- {checks}\n{script}", flush=True)
        for method in re.findall(r"after (\w+)", checks):
            getattr(self, method)()
        shell(self._helpers + script)
        for method in re.findall(r"then (\w+)", checks):
            getattr(self, method)()
        if checks.endswith("stopped"):
            return
        gap = self._writer.longest_gap(self._measured_until)
        errors = self._writer.failures[self._reported_failures :]
        self._measured_until = time.monotonic()
        self._reported_failures += len(errors)
        print(f"--- the longest gap was {gap:.1f} s; {len(errors)} writes failed {errors[:1]}", flush=True)
        assert gap <= GAP_SECONDS_MAX or "writes continue" not in checks
        self._check_members(int(re.findall(r"(\d) voters", checks)[0]))

    def _check_members(self, voters: int) -> None:
        names = [f"tercet-{number}" for number in range(voters)]
        for name in names:
            wait_for_dns(name)
            with connect(f"{name}.members") as client:
                self._writer.check(client)
                members = sorted((member.name, member.is_learner) for member in client.members())
                assert members == [(expected, False) for expected in names], members
            assert "check file permission" not in kubectl(f"logs {name}")
        wait_until("the disruption budget allows an eviction", lambda: can_evict("tercet-0"))

    def _node_of(self, pod: str) -> SystemdHost:
        return self._nodes[field_of(f"pod/{pod}", ".spec.nodeName")]

    def _erase_volume(self, pod: str) -> None:
        """Kill a member, and delete its data before the kubelet can restart it."""
        container = field_of(f"pod/{pod}", ".status.containerStatuses[0].containerID").split("/")[-1]
        self._node_of(pod).run(f"""
            ctr --namespace k8s.io tasks kill --signal STOP {container}
            rm -r /volumes/{field_of(f"pvc/data-{pod}", ".spec.volumeName")}/data
            ctr --namespace k8s.io tasks kill --signal KILL {container}
        """)

    def _forget_writes(self, since: float) -> None:
        """Allow the loss of the writes after a monotonic time. The cluster must have no quorum."""
        failures = len(self._writer.failures)
        wait_until("a write fails", lambda: len(self._writer.failures) > failures)
        while self._writer.acknowledged[-1].acknowledged_at >= since:
            self._writer.acknowledged.pop()
            self.forgotten_writes += 1

    def check_spread(self) -> None:
        assert len({self._node_of(pod) for pod in PODS}) == len(PODS), "two members share a node"

    def disconnect_leader(self) -> None:
        """Cut the leader off from all but its kubelet for a while. It must not count as ready."""
        with connect("clients") as client:
            leader_id = client.status().leader
            (leader,) = (member.name for member in client.members() if member.id == leader_id)
        other = "tercet-1" if leader == "tercet-0" else "tercet-0"
        self._node_of(leader).run("sysctl net.ipv4.ip_forward=0")
        wait_until("the disruption budget protects the quorum", lambda: not can_evict(other))
        self._writer.wait_for_write()
        self._node_of(leader).run("sysctl net.ipv4.ip_forward=1")

    def stagger_starts(self) -> None:
        """Let the nodes accept new pods one after another."""
        kubectl(f"cordon {' '.join(self._nodes)}")
        for position, node in enumerate(self._nodes.values(), 1):
            uncordon = f"kubectl --kubeconfig /cluster/kubeconfig uncordon {node.name}"
            node.run(f"systemd-run sh -c 'sleep {12 * position}; {uncordon}'")

    def lose_volume(self) -> None:
        before = voter_ids()
        self._erase_volume("tercet-1")
        wait_until("the empty pod is a voter with a new ID", lambda: voter_ids() - before)
        self._check_members(3)

    def choose_image(self) -> None:
        os.environ["IMAGE"] = NEXT_IMAGE

    def check_image(self) -> None:
        assert set(field_of("pods", ".items[*].spec..image").split()) == {NEXT_IMAGE}

    def note_backup_time(self) -> None:
        self._backup_began = time.monotonic()

    def lose_two_volumes(self) -> None:
        """Leave one member with data that is newer than the backup, which a restore must not use."""
        with connect("tercet-2.members") as client:
            client.put("after the backup", "1")
        self._erase_volume("tercet-0")
        self._erase_volume("tercet-1")
        self._forget_writes(self._backup_began)

    def check_rollback(self) -> None:
        for pod in PODS:
            with connect(f"{pod}.members") as client:
                assert not list(client.range(prefix="after the backup"))

    def lose_two_nodes(self) -> None:
        self.check_spread()
        (survivor,) = (pod for pod in PODS if self._node_of(pod).name == CONTROL_PLANE_NODE)
        lost_nodes = self._nodes.keys() - {CONTROL_PLANE_NODE}
        replicated_until = time.monotonic()
        with connect(f"{survivor}.members") as client:
            self._writer.check(client)
        for name in lost_nodes:
            self._nodes[name].kill()
        self._forget_writes(replicated_until)
        os.environ["SURVIVOR"] = survivor
        os.environ["LOST_NODES"] = " ".join(lost_nodes)
        os.environ["LOST_PODS"] = " ".join(set(PODS) - {survivor})


def check_loss_of_all_volumes(helpers: str, restore: str) -> None:
    """Check that pods without data found no cluster, and that the guide's restore ends their wait."""
    shell(f"""{helpers}
        wait_until_healthy() {{ :; }}
        stop_members
        for pod in $(pods); do move_data_aside $pod; done
        start_members
        until [[ $(kubectl logs tercet-0) = *'no node has data'* ]]; do sleep 5; done
    """)
    assert field_of("statefulset/tercet", ".status.readyReplicas") in ("", "0")
    shell(helpers + restore)


def run_guide(nodes: dict[str, SystemdHost]) -> None:
    blocks = STEP.findall((DOCS / "statefulset.md").read_text())
    helpers, prepare, *install = (script for checks, script in blocks if not checks)
    scale_up, *steps = ((checks, script) for checks, script in blocks if checks)
    (restart_all,) = (script for _, script in steps if script.startswith("kubectl delete pods"))
    (restore,) = (script for _, script in steps if "snapshot restore" in script)
    manifest = (ROOT / "packaging/statefulset.yaml").read_text()
    Path("packaging").mkdir()
    Path("packaging/statefulset.yaml").write_text(manifest.replace("&image tercet", f"&image {IMAGE}"))

    shell(helpers + prepare)
    kubectl("label namespace tercet pod-security.kubernetes.io/enforce=restricted")
    shell(helpers + "".join(install))
    with BackgroundWriter(lambda: connect("clients")) as writer:
        run = GuideRun(nodes, writer, helpers)
        run.run_step("after check_spread, 3 voters", "")
        run.run_step("after disconnect_leader, writes continue, 3 voters", "wait_until_healthy")
        run.run_step(*scale_up)
        run.run_step("after stagger_starts, 5 voters", restart_all)
        for checks, script in steps:
            run.run_step(checks, script)
    check_loss_of_all_volumes(helpers, restore)
    print(
        f"\nall steps passed: {len(writer.acknowledged)} writes were checked, {len(writer.failures)} failed,"
        f" and the restore and the recovery were allowed to lose {run.forgotten_writes}"
    )


def main(directory: Path) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # remove the hosts, as after Ctrl-C
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    os.chdir(directory)
    with kubernetes_cluster() as nodes:
        run_guide(nodes)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
