"""The tools, as real processes on another host than the nodes, with the right secret, another, or none.

Each network ends with a search for the secrets in all files, output and command lines of its hosts.
"""

from __future__ import annotations

import base64
import json
import shlex
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from tercet.net.real.launch import TERCET
from tercet.net.server.console.handler import CONSOLE_HEADER

from tests.support.e2e import shop
from tests.support.e2e.namespaces import Network, bridged_network, needs_namespaces
from tests.support.e2e.processes import CTL, UTL, wait_until
from tests.support.e2e.secret_nodes import (
    OTHER_SECRET,
    SECRET,
    Node,
    Workstation,
    add_nodes,
    found_cluster,
    searched_network,
    with_secret,
)
from tests.support.e2e.secret_search import authority_key, find_leaks
from tests.support.plugins.tiers import nightly

pytestmark = [pytest.mark.costly, needs_namespaces]

#: A long election timeout, so that a busy host causes no election, which could fail a command.
FLAGS = (
    f"--machine={shop.__file__}:Shop", "--enable-v2", "--enable-ui", "--bcrypt-cost=4",
    "--election-timeout=5000",
)  # fmt: skip
EXPORTED = ("--cacert=certs/ca.crt", "--cert=certs/root.crt", "--key=certs/root.key")
CURL = ("curl", "--silent", "--show-error", "--fail-with-body", "--cacert", "certs/ca.crt")
AS_ROOT = ("--cert", "certs/root.crt", "--key", "certs/root.key")


class Site(NamedTuple):
    """A running cluster with the secret. Its workstation has root's exported certificate in ``certs``."""

    nodes: list[Node]
    workstation: Workstation
    has_auth: bool


def open_site(network: Network, nodes: list[Node], *, has_auth: bool) -> Site:
    workstation = Workstation(network.add_host(f"of-{nodes[0].name}"), [node.endpoint for node in nodes])
    found_cluster(nodes, SECRET)
    workstation.run(*TERCET, "certs", "--from-secret", "--client=root")
    workstation.retry(*CTL, "call", "shop.numbers")
    if has_auth:
        for command in ("user add root:password", "user grant-role root root", "auth enable"):
            workstation.ctl(*command.split())
    return Site(nodes, workstation, has_auth)


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    with searched_network(tmp_path_factory.mktemp("hosts")) as network:
        yield network


@pytest.fixture(scope="module")
def without_auth(network: Network) -> Site:
    return open_site(network, add_nodes(network, *FLAGS), has_auth=False)


@pytest.fixture(scope="module")
def with_auth(network: Network) -> Site:
    host = network.add_host("guarded")
    return open_site(network, [Node(host, [host], *FLAGS)], has_auth=True)


@pytest.fixture(params=["without_auth", "with_auth"])
def site(request: pytest.FixtureRequest) -> Site:
    found: Site = request.getfixturevalue(request.param)
    return found


in_ci_with_auth = pytest.mark.parametrize("site", [nightly("without_auth"), "with_auth"], indirect=True)
in_ci_without_auth = pytest.mark.parametrize("site", ["without_auth", nightly("with_auth")], indirect=True)


@pytest.fixture(scope="module")
def plaintext(network: Network) -> Node:
    """Return a running node without a secret."""
    host = network.add_host("plaintext")
    node = Node(host, [host], "--enable-v2", "--trusted-network")
    found_cluster([node], None)
    return node


@in_ci_with_auth
def test_tercetctl_writes_watches_and_locks(site: Site) -> None:
    workstation = site.workstation
    revision = json.loads(workstation.ctl("put", "watched", "first", "-w", "json"))["header"]["revision"]
    watch = workstation.start(*CTL, "watch", "watched", f"--rev={revision}")
    watch.expect("first")
    # The command under the lock inherits the variable.
    workstation.ctl("lock", "mutex", "--", *CTL, "put", "watched", "second")
    watch.expect("second")
    watch.stop()
    assert workstation.ctl("get", "watched") == "watched\nsecond\n"


@in_ci_without_auth
def test_tercetctl_and_top_discover_the_members(site: Site) -> None:
    workstation, endpoint = site.workstation, site.nodes[0].endpoint
    urls = [f"https://{node.endpoint}" for node in site.nodes]
    assert sorted(url for member in workstation.members() for url in member["clientURLs"]) == urls
    status = ("endpoint", "status", "--cluster", "-w", "json")
    rows = json.loads(workstation.ctl(*status, ETCDCTL_ENDPOINTS=f"http://{endpoint}"))
    assert sorted(row["Endpoint"] for row in rows) == urls

    def shows_all_members() -> bool:
        shown = workstation.retry(*TERCET, "top", "--once", f"--endpoints={endpoint}")
        return shown.count("leader") >= 1 and shown.count("follower") == len(urls) - 1

    wait_until("top shows the role of each member", shows_all_members)


@in_ci_with_auth
def test_snapshot_save_and_backup(site: Site) -> None:
    workstation, endpoint = site.workstation, site.nodes[0].endpoint
    workstation.ctl("put", "saved", "in a snapshot", ETCDCTL_ENDPOINTS=endpoint)
    workstation.ctl("snapshot", "save", "saved.db", ETCDCTL_ENDPOINTS=endpoint)
    (workstation.host.directory / "backups").mkdir()
    workstation.run(*TERCET, "backup", "backups", ETCDCTL_ENDPOINTS=endpoint)
    [backup] = workstation.host.directory.glob("backups/*.db")
    for path in (backup, workstation.host.directory / "saved.db"):
        assert b"in a snapshot" in path.read_bytes()
    workstation.run(*UTL, "snapshot", "status", backup)


@in_ci_with_auth
def test_machine_commands(site: Site) -> None:
    workstation = site.workstation
    assert workstation.ctl("call", "shop.sell", "tea") == "1\n"
    assert "tea" in workstation.ctl("machine", "show", "shop", "sales")
    workstation.ctl("machine", "export", "shop", "shop.jsonl")
    workstation.ctl("machine", "import", "shop.jsonl", "copy")
    assert "tea" in workstation.ctl("machine", "show", "copy", "sales")


@in_ci_with_auth
def test_v2_commands(site: Site) -> None:
    def ctl(*arguments: str) -> str:
        timeouts = ("--timeout=60s", "--total-timeout=60s")
        variables = {"ETCDCTL_API": "2", "ETCDCTL_ENDPOINTS": f"http://{site.nodes[0].endpoint}"}
        return site.workstation.ctl(*timeouts, *arguments, **variables)

    assert ctl("set", "/greeting", "hello") == "hello\n"
    assert ctl("get", "--quorum", "/greeting") == "hello\n"
    assert ctl("member", "list").count("clientURLs=https://") == len(site.nodes)
    assert "cluster is healthy" in ctl("cluster-health")


def test_make_mirror_to_clusters_with_and_without_the_secret(
    without_auth: Site, with_auth: Site, plaintext: Node
) -> None:
    source = without_auth.workstation
    reader = Workstation(source.host, [plaintext.endpoint])
    reader.secret = None
    source.ctl("put", "mirrored/before", "copied")
    mirror = (*CTL, "make-mirror", "--prefix=mirrored/")
    mirrors = [
        source.start(*mirror, with_auth.nodes[0].endpoint),
        source.start(*mirror, "--dest-insecure-transport", plaintext.endpoint),
    ]
    watches = [
        destination.start(*CTL, "watch", "--prefix", "mirrored/", "--rev=1")
        for destination in (with_auth.workstation, reader)
    ]
    for watch in watches:
        watch.expect("copied")
    source.ctl("put", "mirrored/after", "followed")
    for watch in watches:
        watch.expect("followed")
    for process in (*mirrors, *watches):
        process.stop()


@pytest.mark.needs("etcdctl37")
def test_etcdctl_with_an_exported_certificate(site: Site) -> None:
    holder = Workstation(site.workstation.host, [f"https://{node.endpoint}" for node in site.nodes])
    holder.secret = None
    assert holder.run("etcdctl37", *EXPORTED, "put", "exported", "yes") == "OK\n"
    assert holder.run("etcdctl37", *EXPORTED, "get", "exported") == "exported\nyes\n"
    health = holder.run("etcdctl37", *EXPORTED, "endpoint", "health", "--cluster")
    assert health.count("is healthy") == len(site.nodes)


@pytest.mark.needs("curl")
def test_console_with_an_exported_certificate(site: Site) -> None:
    node, workstation = site.nodes[0], site.workstation
    url = f"https://{node.endpoint}"
    assert "<html" in workstation.run(*CURL, *AS_ROOT, "--location", f"{url}/ui")
    as_page: tuple[str, ...] = (*CURL, *AS_ROOT, "-H", f"{CONSOLE_HEADER}: 1", "-H", f"Origin: {url}")
    if site.has_auth:  # the certificate only admits the connection
        login = json.dumps({"name": "root", "password": "password"})
        token = json.loads(workstation.run(*as_page, "-d", login, f"{url}/v3/auth/authenticate"))["token"]
        as_page += ("-H", f"Authorization: {token}")
    assert node.name in workstation.run(*as_page, f"{url}/ui/cluster")
    for path in ("ui/status", "ui/raft/trace", "debug/vars", "metrics"):  # also for the search for secrets
        assert workstation.run(*as_page, f"{url}/{path}")
    put = json.dumps({"key": base64.b64encode(b"from the console").decode()})
    assert "revision" in workstation.run(*as_page, "-d", put, f"{url}/v3/kv/put")

    logged = len(node.process.output)
    assert workstation.start(*CURL, f"{url}/ui").wait().status != 0
    node.process.expect("rejected connection", "tercet certs --from-secret", after=logged)


def test_login_or_exported_certificate_of_a_user_has_only_that_users_rights(with_auth: Site) -> None:
    workstation = with_auth.workstation
    workstation.ctl("user", "add", "ann:password")
    workstation.run(*TERCET, "certs", "--from-secret", "--client=ann")
    for identity in (["--user=ann:password"], [flag.replace("root", "ann") for flag in EXPORTED]):
        workstation.expect_refusal("permission denied", *CTL, *identity, "put", "key", "value", secret=SECRET)
    assert workstation.ctl("--user=root:password", "put", "key", "value") == "OK\n"


@pytest.mark.parametrize("mismatch", [nightly("wrong"), "wrong-first", nightly("missing"), "unexpected"])
def test_mismatch_is_named_on_both_sides(mismatch: str, network: Network) -> None:
    own, given, shown, logged = {
        "wrong": (SECRET, OTHER_SECRET, "it has another secret", "it has another secret than this member"),
        # The tool trusts the member, so it learns of the rejection only after its handshake.
        "wrong-first": (SECRET, f"{OTHER_SECRET},{SECRET}", "than the first one here", "another secret"),
        "missing": (SECRET, None, "it may require a secret", "it has no secret, but this member has one"),
        "unexpected": (None, SECRET, "but this side has one", "a secret, but this member has none"),
    }[mismatch]
    # A node of its own, because a member logs the same reason only once in 30 s.
    host = network.add_host(mismatch)
    node = Node(host, [host], "--enable-v2", "--trusted-network")
    found_cluster([node], own)
    workstation = Workstation(network.add_host(f"of-{mismatch}"), [f"http://{node.endpoint}"])
    workstation.secret = given

    watch = workstation.start(*CTL, "watch", "key")  # it keeps trying
    commands = (
        (*CTL, "get", "key"),
        (*TERCET, "top", "--once", f"--endpoints={node.endpoint}"),
        (*TERCET, "backup", "."),
        ("env", "ETCDCTL_API=2", *CTL, "get", "key"),
    )
    with ThreadPoolExecutor(len(commands)) as executor:  # each waits for its timeout
        list(
            executor.map(lambda command: workstation.expect_refusal(shown, *command, secret=given), commands)
        )
    watch.expect(shown)
    watch.stop()
    node.process.expect("rejected connection", f"{workstation.host.address}:", logged)
    node.stop()


@pytest.mark.nightly
@pytest.mark.needs("curl")
def test_local_cluster_dns_and_proxies_ignore_the_variable(network: Network) -> None:
    host = network.add_host("laptop")
    client = Workstation(host, ["127.0.0.1:2379"])
    client.secret = None
    variables = with_secret(SECRET)
    cluster = host.start(*TERCET, "cluster", "--members=1", variables=variables)
    try:
        client.retry(*CTL, "put", "key", "plain")
        assert host.start(*TERCET, "cluster", "status", variables=variables).wait().status == 0
        servers = [
            host.start(*TERCET, *arguments, variables=variables)
            for arguments in (
                ("gateway", "start", "--listen-addr=127.0.0.1:3001"),
                ("grpc-proxy", "start", "--listen-addr=127.0.0.1:3002"),
                ("dns",),
            )
        ]
        for port in (3001, 3002):
            assert client.retry(*CTL, "get", "key", ETCDCTL_ENDPOINTS=f"127.0.0.1:{port}") == "key\nplain\n"
        servers.append(client.start(*CTL, "register", "web", "127.0.0.1:8080"))
        discover = ("curl", "--silent", "http://127.0.0.1:8601/sd/prometheus")
        wait_until("tercet dns has the instance", lambda: ":8080" in client.retry(*discover))
        for server in reversed(servers):
            server.stop()
    finally:
        cluster.stop(signal.SIGINT)


@pytest.mark.nightly
def test_v2_proxy_ignores_the_variable(network: Network, plaintext: Node) -> None:
    host = network.add_host("proxy")
    members = f"--initial-cluster={plaintext.name}=http://{plaintext.host.address}:2380"
    proxy = host.start(*TERCET, "--proxy=on", members, variables=with_secret(SECRET))
    client = Workstation(host, ["http://127.0.0.1:2379"])
    client.secret = None
    assert client.retry(*CTL, "--no-sync", "set", "/key", "proxied", ETCDCTL_API="2") == "proxied\n"
    proxy.stop()


@pytest.mark.nightly
def test_campaign_on_real_processes_ignores_the_variable(network: Network) -> None:
    options = ("--nodes=1", "--seeds=1..1", "--seconds=1", "--workload=register", "--faults=none")
    command = (*TERCET, "campaign", "run", "--against", shlex.join(TERCET), *options)
    status, output = network.add_host("campaign").start(*command, variables=with_secret(SECRET)).wait()
    assert status == 0 and "1 valid" in output, output


@pytest.mark.parametrize(
    "variables",
    [
        {"TERCET_SECRET": SECRET[:-1]},
        {"TERCET_SECRET": f'"{SECRET}"'},
        {"TERCET_SECRET": f"{SECRET},{OTHER_SECRET}x"},
        {"TERCET_SECRET_FILE": SECRET},
        {"TERCET_SECRET_FILE": SECRET, "TERCET_SECRET": SECRET},
    ],
    ids=["short", "quoted", "list", "as-path", "both"],
)
def test_error_about_a_malformed_secret_does_not_quote_it(variables: dict[str, str], tmp_path: Path) -> None:
    with searched_network(tmp_path) as network:
        host = network.add_host("n1")
        for command in ((*TERCET, "--name=n1", f"--peers=n1={host.address}"), (*CTL, "get", "key")):
            status, output = host.start(*command, variables=variables).wait()
            assert status != 0 and "TERCET_SECRET" in output and "Traceback" not in output, output


def test_running_members_have_recorded_everything_but_the_secret(network: Network, site: Site) -> None:
    node = site.nodes[0]
    site.workstation.ctl("put", "recorded", "everywhere", ETCDCTL_ENDPOINTS=node.endpoint)
    paths = [node.host.directory / name for name in ("audit.log", "raft.trace", "data/member/backend")]
    wait_until(f"{paths} have the write", lambda: all(b"recorded" in path.read_bytes() for path in paths))
    assert any(f"--name={node.name}".encode() in line for line in network.command_lines)
    assert find_leaks(network, SECRET) == []


def test_search_finds_each_form_of_a_secret(tmp_path: Path) -> None:
    raw = bytes.fromhex(SECRET)
    forms = {"lower": SECRET.encode(), "upper": SECRET.upper().encode(), "raw": raw}
    forms["base64"] = base64.b64encode(b"x" + raw)
    with bridged_network(tmp_path) as network:
        host = network.add_host("host")
        for name, content in {**forms, "pem": authority_key(SECRET)}.items():
            (host.directory / name).write_bytes(content)
        host.start("sh", "-c", "echo started; sleep 600; exit", SECRET).expect("started")
        places = [*(f"host/{name}" for name in forms), "the process list"]
        expected = ["a CA key in host/pem", *(f"a secret in {place}" for place in places)]
        assert find_leaks(network, SECRET) == sorted(expected)
        assert find_leaks(network, OTHER_SECRET) == []
