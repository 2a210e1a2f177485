"""The life of a cluster with a secret, whose nodes are real processes in separate network namespaces.

Each test ends with a search for the secrets in all files, output and command lines of its hosts.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.builds import BASELINE, install_build
from tests.support.e2e.namespaces import Network, Process, needs_namespaces
from tests.support.e2e.processes import CTL, UTL, wait_until
from tests.support.e2e.secret_nodes import (
    CURRENT,
    OTHER_SECRET,
    SECRET,
    Node,
    Workstation,
    Writers,
    add_nodes,
    found_cluster,
    searched_network,
    start_all,
    with_secret,
)
from tests.support.paths import ROOT

pytestmark = [pytest.mark.costly, needs_namespaces]

VALUE = "a value that no request reads"


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with searched_network(tmp_path) as network:
        yield network


def add_workstation(network: Network, nodes: list[Node]) -> Workstation:
    return Workstation(network.add_host("workstation"), [node.endpoint for node in nodes])


def damage(node: Node) -> None:
    """Change ``VALUE`` in the backend until the node exits, because a commit may copy it to a new page."""

    def has_exited() -> bool:
        with (node.data_dir / "member/backend").open("r+b") as file:
            for match in re.finditer(VALUE.encode(), file.read()):
                file.seek(match.start())
                file.write(b"c")
        return not node.process.running()

    wait_until(f"{node.name} finds the damage, and exits", has_exited)


def assert_is_locked_out(stranger: Node, nodes: list[Node], workstation: Workstation) -> None:
    """Assert that a node which has tried to join is no member, not even a learner, and has no data."""
    stranger.process.stop()
    assert "ready to serve" not in stranger.process.output
    assert sorted(member.get("name", "") for member in workstation.members()) == [node.name for node in nodes]
    assert not (stranger.data_dir / "member/backend").exists()
    files = filter(Path.is_file, stranger.host.directory.rglob("*"))
    assert [path for path in files if b"written/" in path.read_bytes()] == []


def test_founding_a_kill_and_a_repair_lose_no_write(network: Network) -> None:
    nodes = add_nodes(network, "--corrupt-check-time=1s")
    workstation = add_workstation(network, nodes)
    writers = Writers(workstation)
    writers.start(SECRET)  # first, so that it gets the earliest acknowledgment of the new cluster
    found_cluster(nodes, SECRET)
    writers.wait_for_writes()
    workstation.retry(*CTL, "put", "old", VALUE)

    killed = workstation.leader(nodes)
    killed.process.stop(signal.SIGKILL)
    writers.wait_for_writes()
    start_all([killed], SECRET)

    damaged = workstation.leader(nodes)
    former_id = workstation.status(damaged)["header"]["member_id"]
    damage(damaged)
    start_all([damaged], SECRET)  # as a service manager would
    workstation.wait_for_voters("n1", "n2", "n3")
    assert workstation.status(damaged)["header"]["member_id"] != former_id
    assert f"c{VALUE[1:]}".encode() in (damaged.data_dir / "member.damaged/backend").read_bytes()
    assert workstation.retry(*CTL, "get", "old", ETCDCTL_ENDPOINTS=damaged.endpoint) == f"old\n{VALUE}\n"
    writers.finish(nodes)


def test_fourth_node_gets_a_vote_and_data_only_with_the_secret(network: Network) -> None:
    nodes = add_nodes(network)
    host = network.add_host("n4")
    fourth = Node(host, [*(node.host for node in nodes), host])
    workstation = add_workstation(network, nodes)
    found_cluster(nodes, SECRET)
    writers = Writers(workstation)
    writers.start(SECRET)
    writers.wait_for_writes()

    fourth.start(None)
    status, output = fourth.process.wait()
    assert status == 1 and "n4 needs a secret" in output
    assert not fourth.data_dir.exists()

    for secret, own_reason, reason_of_members in (
        (None, "it may require a secret", "it has no secret, but this member has one"),
        (OTHER_SECRET, "it has another secret", "it has another secret than this member"),
    ):
        fourth.start(secret, "--trusted-network")
        fourth.process.expect("waiting for peers", own_reason)
        for node in nodes:
            node.process.expect("rejected connection", f"{host.address}:", reason_of_members)
        assert_is_locked_out(fourth, nodes, workstation)

    start_all([fourth], SECRET)  # so nothing else has kept it out
    workstation.wait_for_voters("n1", "n2", "n3", "n4")
    writers.finish([*nodes, fourth])


def test_rotation_under_load_loses_no_write_and_locks_out_the_old_secret(network: Network) -> None:
    old, new = OTHER_SECRET, SECRET
    nodes = add_nodes(network)
    workstation = add_workstation(network, nodes)
    found_cluster(nodes, old)
    writers = Writers(workstation)
    writers.start(old)
    writers.wait_for_writes()

    for secret in (f"{old},{new}", f"{new},{old}", new):
        for node in nodes:
            node.stop()
            start_all([node], secret)
            writers.wait_for_writes()
            assert "another secret" not in node.process.output
        writers.restart(secret)

    host = network.add_host("n4")
    removed = Node(host, [*(node.host for node in nodes), host])
    # With the new secret in second place, it trusts the members, so only their own check can stop it.
    for secret in (old, f"{old},{new}"):
        logged = [len(node.process.output) for node in nodes]
        removed.start(secret)
        for node, length in zip(nodes, logged, strict=True):
            node.process.expect(f"{host.address}:", "it has another secret than this member", after=length)
        # Only now, because a member logs the same reason once in 30 s, whoever causes it.
        workstation.expect_refusal("it has another secret", *CTL, "put", "late", "write", secret=secret)
        removed.process.expect("waiting for peers", "it has another secret")
        assert_is_locked_out(removed, nodes, workstation)
    assert workstation.retry(*CTL, "get", "late") == ""
    writers.finish(nodes)


@pytest.mark.nightly
@pytest.mark.needs("git", ROOT / ".git")
def test_upgrade_from_the_baseline_keeps_the_secret_valid(
    network: Network, tmp_path_factory: pytest.TempPathFactory
) -> None:
    baseline = install_build(BASELINE, tmp_path_factory.mktemp("baseline"))
    nodes = add_nodes(network)
    workstation = add_workstation(network, nodes)
    found_cluster(nodes, SECRET, build=baseline)
    writers = Writers(workstation)
    writers.start(SECRET, baseline)
    for node in nodes:
        writers.wait_for_writes()
        node.stop()
        node.start(SECRET)
        node.wait_ready()
    writers.finish(nodes)


def test_upgrade_of_a_plaintext_cluster_loses_no_write(network: Network) -> None:
    nodes = add_nodes(network)
    workstation = add_workstation(network, nodes)
    found_cluster(nodes, None, "--trusted-network")
    writers = Writers(workstation)
    plaintext_writer = writers.start(None)
    writers.wait_for_writes()
    workstation.secret = None
    cluster_id = workstation.status(nodes[0])["header"]["cluster_id"]
    member_ids = {member["ID"] for member in workstation.members()}

    workstation.secret = SECRET
    writers.start(SECRET)
    for node in nodes:
        node.stop()
        node.start(SECRET)  # the first cannot become ready before the second has the secret
    for node in nodes:
        node.wait_ready()

    plaintext_writer.expect("failed ", after=len(plaintext_writer.output))
    writers.finish(nodes)
    assert workstation.status(nodes[0])["header"]["cluster_id"] == cluster_id
    assert {member["ID"] for member in workstation.members()} == member_ids
    workstation.retry(*CTL, "endpoint", "health", "--cluster")
    workstation.expect_refusal("it may require a secret", *CTL, "get", "key", secret=None)


def test_two_nodes_name_a_secret_that_only_one_of_them_has(network: Network) -> None:
    hosts = [network.add_host(name) for name in ("n1", "n2")]
    closed, plaintext = (Node(host, hosts) for host in hosts)
    closed.request_founding()
    closed.start(SECRET)
    plaintext.start(None, "--trusted-network")
    closed.process.expect("waiting for peers", "n2", "no secret", "TERCET_SECRET")
    closed.process.expect("rejected connection", "it has no secret, but this member has one")
    plaintext.process.expect("waiting for peers", "n1", "it may require a secret")
    plaintext.process.expect("rejected connection", "it may have a secret, but this member has none")

    plaintext.process.stop()
    plaintext.start(SECRET)
    closed.wait_ready()  # it has only waited


def test_recover_queries_the_peers_as_a_member_and_a_restore_keeps_the_cluster_id(network: Network) -> None:
    first, second, third = nodes = add_nodes(network)
    workstation = add_workstation(network, nodes)
    found_cluster(nodes, SECRET)
    workstation.retry(*CTL, "put", "key", "saved")
    cluster_id = workstation.status(first)["header"]["cluster_id"]
    workstation.retry(*CTL, "get", "key", ETCDCTL_ENDPOINTS=first.endpoint)  # so it has applied the write
    workstation.ctl("snapshot", "save", "saved.db", ETCDCTL_ENDPOINTS=first.endpoint)
    workstation.retry(*CTL, "put", "key", "later")
    workstation.retry(*CTL, "get", "key", ETCDCTL_ENDPOINTS=first.endpoint)

    first.stop()
    workstation.retry(*CTL, "get", "key", ETCDCTL_ENDPOINTS=second.endpoint)  # the others have a leader
    on_first = Workstation(first.host, [first.endpoint])
    recover = (*UTL, "recover", "data")
    for secret, reason in (
        (SECRET, "still has a quorum"),
        (None, "Give 'tercetutl recover' the cluster's TERCET_SECRET"),
        (OTHER_SECRET, "it has another secret"),
    ):
        on_first.expect_refusal(reason, *recover, secret=secret)

    for node in (second, third):
        node.process.stop(signal.SIGKILL)
    assert "Recovered" in on_first.run(*recover)
    start_all([first], SECRET)
    assert on_first.retry(*CTL, "get", "key") == "key\nlater\n"

    first.stop()
    for node in nodes:
        node.data_dir.rename(node.data_dir.with_name("aside"))
    url = f"http://{first.host.address}:2380"
    on_first.run(
        *UTL, "snapshot", "restore", workstation.host.directory / "saved.db", "--name=n1", "--data-dir=data",
        f"--initial-cluster=n1={url}", f"--initial-advertise-peer-urls={url}",
    )  # fmt: skip
    start_all(nodes, SECRET)
    workstation.wait_for_voters("n1", "n2", "n3")
    for node in nodes:
        assert workstation.status(node)["header"]["cluster_id"] == cluster_id
        assert workstation.retry(*CTL, "get", "key", ETCDCTL_ENDPOINTS=node.endpoint) == "key\nsaved\n"


def test_program_of_the_readme_needs_only_new_addresses_the_variable_and_a_request(
    network: Network, tmp_path_factory: pytest.TempPathFactory
) -> None:
    hosts = {name: network.add_host(name) for name in ("ann", "bob", "eve")}
    [program] = re.findall(r"```python\n(# seats\.py\n.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    for host in hosts.values():
        program, count = re.subn(rf'(?<="{host.name}": ")127\.0\.0\.1', host.address, program)
        assert count == 1
    path = tmp_path_factory.mktemp("program") / "seats.py"
    path.write_text(program)

    def start(name: str, secret: str | None = SECRET) -> Process:
        return hosts[name].start(CURRENT, path, name, variables=with_secret(secret))

    def seat(process: Process) -> int:
        process.expect(" has seat ")
        return int(wait_until("the rest of the line", lambda: re.search(r"seat (\d)", process.output))[1])

    status, output = start("ann", secret=None).wait()
    assert status == 1 and "MemberStopped" in output and "ann needs a secret" in output

    nodes = {name: start(name) for name in hosts}
    advice = wait_until("the advice", lambda: re.search(r"run '(touch \S+)'", nodes["ann"].output))
    assert hosts["ann"].start("sh", "-c", advice[1]).wait().status == 0
    seats = {name: seat(node) for name, node in nodes.items()}
    assert sorted(seats.values()) == [1, 2, 3]

    def has_driven(name: str) -> bool:
        return f"{name} is the driver" in nodes[name].output

    driver = wait_until("a driver", lambda: next(filter(has_driven, nodes), None))
    nodes.pop(driver).stop(signal.SIGKILL)
    wait_until("another driver", lambda: any(map(has_driven, nodes)))
    assert seat(start(driver)) == seats[driver]
