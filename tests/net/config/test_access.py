"""Default access to a node: other hosts, other users and web pages are rejected."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
from contextlib import closing
from http.client import HTTPConnection

import pytest
import trio

import tercet
from tercet.net.cli.process import run_command_line
from tercet.net.common import portable
from tercet.net.config.access import UnauthenticatedAccess, guard_node
from tercet.net.config.command_line import parse
from tercet.net.tls import commands

from tests.support.e2e.processes import TIMEOUT, free_ports
from tests.support.plugins.software import missing_program

SECRET = "5e" * 32
NOBODY = 65534
PEER_CERTIFICATES = "--peer-cert-file=c --peer-key-file=k --peer-trusted-ca-file=ca"
CLIENT_CERTIFICATES = "--cert-file=c --key-file=k --trusted-ca-file=ca"


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def guarded(flags, environment=None):
    startup = parse(["--name=n1", *flags.split()], environment or {})
    return guard_node(startup.config, startup.given)


@pytest.mark.parametrize(
    "flags",
    [
        "--peers=n1=10.0.0.1",
        "--peers=n1=db1:7101",
        "--peers=n1=[2001:db8::1]",
        "--peers=n1=127.0.0.1:7101,n2=10.0.0.2",
        "--peers=n1=10.0.0.1:7101 --listen-peer-urls=http://127.0.0.1:7101",  # behind a tunnel
        "--peers=n1=127.0.0.1 --listen-peer-urls=http://0.0.0.0:2380",
        "--peers=n1=127.0.0.1 --listen-client-urls=http://[::]:2379",
        "--peers=n1=127.0.0.1 --listen-client-urls=http://:2379 --advertise-client-urls=http://localhost:2379",
        "--peers=n1=127.0.0.1 --listen-client-http-urls=http://10.0.0.1:2382",
        "--peers=n1=10.0.0.1 --auto-tls --peer-auto-tls",
        f"--peers=n1=10.0.0.1 {PEER_CERTIFICATES}",
        f"--peers=n1=10.0.0.1 {CLIENT_CERTIFICATES}",
        f"--peers=n1=10.0.0.1 {PEER_CERTIFICATES} --cert-file=c --key-file=k",
        # Without a CA file, it accepts the certificates of every public CA.
        f"--peers=n1=10.0.0.1 {PEER_CERTIFICATES} --cert-file=c --key-file=k --client-cert-auth",
        f"--peers=n1=10.0.0.1 {PEER_CERTIFICATES} {CLIENT_CERTIFICATES} --listen-client-urls=http://[::]:1",
        f"--peers=n1=10.0.0.1 {PEER_CERTIFICATES} --listen-client-urls=http://127.0.0.1:2379",
    ],
)
def test_node_beyond_loopback_needs_a_credential_or_a_trusted_network(flags):
    with pytest.raises(UnauthenticatedAccess, match=r"(?s)TERCET_SECRET.*--tls-dir.*--trusted-network"):
        guarded(flags)
    assert not guarded(f"{flags} --trusted-network").serves_only_own_user


@pytest.mark.parametrize(
    ("flags", "environment"),
    [
        ("--peers=n1=10.0.0.1", {"TERCET_SECRET": SECRET}),
        ("--peers=n1=127.0.0.1", {"TERCET_SECRET": SECRET}),
        ("--peers=n1=10.0.0.1 --tls-dir=certs --listen-metrics-urls=http://0.0.0.0:2381", {}),
        (f"--peers=n1=10.0.0.1 {PEER_CERTIFICATES} {CLIENT_CERTIFICATES}", {}),
        (f"--peers=n1=10.0.0.1:7101 {PEER_CERTIFICATES}", {}),  # it has no client port
    ],
)
def test_node_that_requires_certificates_serves_every_user_who_has_one(flags, environment):
    config = guarded(flags, environment)
    assert not config.serves_only_own_user and config.reject_cross_origin


@pytest.mark.parametrize(
    "flags",
    [
        "--peers=n1=127.0.0.1,n2=127.0.0.2,n3=LocalHost:7103,n4=[::1]:7104,n5=[::ffff:127.0.0.1]:7105",
        "--peers=n1=localhost:7101 --listen-client-urls=unix://client.sock:0",
        "--peers=n1=localhost --listen-metrics-urls=http://0.0.0.0:2381",
        "--peers=n1=localhost --auto-tls --peer-auto-tls",
    ],
)
def test_local_node_serves_only_its_own_user(flags):
    assert guarded(flags).serves_only_own_user


@pytest.mark.parametrize(
    ("flags", "environment", "needs_request"),
    [
        ("--peers=n1=10.0.0.1", {"TERCET_SECRET": SECRET}, True),
        ("--peers=n1=10.0.0.1 --tls-dir=certs", {}, True),
        ("--peers=n1=127.0.0.1,n2=db2 --trusted-network", {}, True),
        ("--peers=n1=127.0.0.1 --listen-client-urls=http://0.0.0.0:2379 --trusted-network", {}, True),
        ("--peers=n1=10.0.0.1 --trusted-network", {"ETCD_INITIAL_CLUSTER_STATE": ""}, True),
        ("--peers=n1=10.0.0.1 --trusted-network", {"ETCD_INITIAL_CLUSTER_STATE": "new"}, False),
        ("--peers=n1=10.0.0.1 --trusted-network --initial-cluster-state=new", {}, False),
        ("--peers=n1=127.0.0.1 --listen-metrics-urls=http://0.0.0.0:2381", {"TERCET_SECRET": SECRET}, False),
        ("--listen-peer-urls=http://10.0.0.1:2380 --trusted-network", {}, False),
    ],
)
def test_node_with_peers_beyond_loopback_founds_only_on_request(flags, environment, needs_request):
    assert guarded(flags, environment).founds_only_on_request == needs_request


def test_local_node_answers_only_for_loopback_and_its_own_hosts():
    flags = "--peers=n1=127.0.0.2 --listen-client-urls=http://127.0.0.3:1 --advertise-client-urls=http://db:1"
    expected = {"localhost", "127.0.0.1", "::1", "", "127.0.0.2", "127.0.0.3", "db"}
    assert set(guarded(flags).host_whitelist) == expected


def test_rejection_names_an_open_address_beyond_loopback_first():
    flags = (
        f"--peers=n1=10.0.0.1 {PEER_CERTIFICATES} --listen-client-urls=http://127.0.0.1:1,http://10.0.0.2:1"
    )
    with pytest.raises(UnauthenticatedAccess, match=r"because 10\.0\.0\.2:1 is not"):
        guarded(flags)


@pytest.mark.parametrize(
    ("flags", "environment", "scheme", "rejects_pages"),
    [
        ("", {}, "http", False),
        ("", {"TERCET_SECRET": SECRET}, "https", True),
        ("--peers=n1=db", {}, "http", True),
        ("--peers=n1=db", {"TERCET_SECRET": SECRET}, "https", True),
        ("--peers=n1=db --peer-cert-file=c --peer-key-file=k", {}, "https", True),
        ("--peers=n1=db --peer-auto-tls", {}, "https", True),
    ],
)
def test_each_setting_alone_encrypts_the_peer_port_or_rejects_pages(
    flags, environment, scheme, rejects_pages
):
    config = parse(["--name=n1", *flags.split()], environment).config
    assert {url.partition(":")[0] for url in (*config.listen_peer_urls, *config.peers.values())} == {scheme}
    assert config.reject_cross_origin == rejects_pages


def test_explicit_settings_for_browsers_stay():
    config = guarded("--peers=n1=localhost --host-whitelist=* --reject-cross-origin=false")
    assert (config.host_whitelist, config.reject_cross_origin) == (("*",), False)


def test_secret_encrypts_every_port_but_that_for_metrics():
    flags = (
        "--listen-client-urls=http://0.0.0.0:2379,https://0.0.0.0:2379 --trusted-network "
        "--advertise-client-urls=http://db:2379 --listen-client-http-urls=http://0.0.0.0:2382 "
        "--listen-metrics-urls=http://0.0.0.0:2381"
    )
    config = parse(flags.split(), {"TERCET_SECRET": SECRET}).config
    assert config.listen_client_urls == ("https://0.0.0.0:2379",)
    assert config.listen_client_http_urls == ("https://0.0.0.0:2382",)
    assert config.advertise_client_urls == ("https://db:2379",)
    assert config.listen_peer_urls == ("https://localhost:2380",)
    assert config.listen_metrics_urls == ("http://0.0.0.0:2381",)
    assert config.reject_cross_origin  # a browser would present an imported certificate for any page
    assert SECRET not in repr(config) and "PRIVATE KEY" not in repr(config)


@pytest.mark.parametrize(
    "flag",
    [
        "tls-dir=certs", "peer-cert-allowed-cn=n2", "peer-cert-allowed-hostname=n2",
        *(
            port + setting
            for port in ("", "peer-")
            for setting in (
                "auto-tls", "cert-file=c", "key-file=k", "trusted-ca-file=ca", "client-cert-file=c",
                "client-key-file=k",
            )
        ),
    ],
)  # fmt: skip
def test_secret_overrides_no_flag_for_certificates_silently(flag):
    with pytest.raises(ValueError, match=f"both a secret and --{flag.partition('=')[0]}"):
        guarded(f"--{flag}", {"TERCET_SECRET": SECRET})


def test_secret_in_a_configuration_file_is_rejected_without_being_quoted(tmp_path):
    (tmp_path / "member.yml").write_text(f"secret: {SECRET}")
    with pytest.raises(ValueError, match="cannot set secret: set the variable TERCET_SECRET") as raised:
        parse(["--config-file=member.yml"], {})
    assert SECRET not in str(raised.value)


def test_advice_to_open_a_client_port_keeps_the_node_closed():
    flags = f"--peers=n1=10.0.0.1:7101 {PEER_CERTIFICATES}"
    advice = guarded(flags).complete_advice("run tercetctl alarm disarm")
    assert 'listen_client_urls="https://HOST:2379", cert_file, key_file and trusted_ca_file' in advice
    guarded(f"{flags} --listen-client-urls=https://10.0.0.1:2379 {CLIENT_CERTIFICATES}")


def test_v2_proxy_ignores_the_secret():
    assert parse(["--proxy=on"], {"TERCET_SECRET": SECRET}).config.client_tls.empty


@pytest.mark.parametrize(
    "options",
    [
        {"peers": {"n1": "10.0.0.1:7101"}},
        {"peers": {"n1": "10.0.0.1:7101"}, "secret": False, "user": "root", "password": "p"},
        {"listen_client_urls": ["http://0.0.0.0:1"], "advertise_client_urls": ["http://db:1"]},
        {"initial_cluster": ["n1=http://10.0.0.1:7101"]},
    ],
)
async def test_embedded_member_is_refused_before_it_creates_a_file(options):
    with pytest.raises(tercet.MemberStopped, match="n1 needs a secret"):
        async with tercet.member("n1", log_outputs=["log"], **options):
            pass
    assert os.listdir() == []


def test_process_is_refused_before_it_creates_a_file(capsys):
    assert run_command_line(["--name=n1", "--peers=n1=10.0.0.1", "--log-outputs=log"], {}) == 1
    assert "n1 needs a secret" in capsys.readouterr().err
    assert os.listdir() == []


@tercet.simulate(faults="none", seeds=0)
async def test_simulation_ignores_addresses_and_secrets(world):
    async def serve():
        async with tercet.member("n1", peers={"n1": "n1"}, secret="unused") as db:
            await db.put("key", "value")
            await trio.sleep_forever()

    world.host("n1", serve)
    await trio.sleep(5)
    async with tercet.connect(secret=SECRET) as db:
        assert await db.get("key") == "value"


# A running local node.


def local_node(host="127.0.0.1", **options):
    """Return a member, and the URLs of its client port, its peer port and its metrics port."""
    client, peer, metrics = (f"http://{host}:{port}" for port in free_ports(3))
    urls = {"listen_client_urls": [client], "listen_peer_urls": [peer], "listen_metrics_urls": [metrics]}
    return tercet.member("n1", timeout=TIMEOUT, **{**urls, **options}), client, peer, metrics


async def curl(*arguments, user=None):
    if user is not None and os.geteuid() != 0:
        missing_program("only root can act as another user")
    command = ["curl", "--silent", "--insecure", "--noproxy", "*", *arguments]
    result = await trio.run_process(command, user=user, capture_stdout=True, check=False)
    return result.stdout.decode()


@pytest.mark.needs("curl")
@pytest.mark.parametrize("trusted", [False, True])
async def test_other_user_reaches_only_the_metrics_unless_the_network_is_trusted(trusted, caplog):
    member, client, peer, metrics = local_node(trusted_network=trusted)
    async with member:
        for url in (client, peer):
            assert "etcdserver" in await curl(f"{url}/version")
            assert ("etcdserver" in await curl(f"{url}/version", user=NOBODY)) == trusted
        assert "etcdserver" in await curl("--interface", "lo", f"{client}/version")
        assert "--cors" not in await curl("--header", "Origin: null", f"{client}/version")
        assert "etcd_server_has_leader" in await curl(f"{metrics}/metrics", user=NOBODY)
    assert (f"rejected a connection of another user uid={NOBODY}" in caplog.text) != trusted
    assert ("TERCET_SECRET" in caplog.text) != trusted


@pytest.mark.needs("curl")
async def test_other_user_is_rejected_on_an_open_unix_socket():
    member, *_ = local_node(listen_client_urls=["unix://client.sock:0"])
    async with member:
        os.chmod(".", 0o755)
        os.chmod("client.sock:0", 0o777)
        arguments = ("--unix-socket", "client.sock:0", "http://localhost/version")
        assert "etcdserver" in await curl(*arguments)
        assert "etcdserver" not in await curl(*arguments, user=NOBODY)


@pytest.mark.needs("curl")
async def test_port_with_required_certificates_admits_another_user_who_has_one():
    commands.certs.main(["--member=n1=127.0.0.1", "--client=app"], standalone_mode=False)
    for path in (".", "certs", "certs/app.key"):
        os.chmod(path, 0o755)
    [port] = free_ports(1)
    client = f"https://127.0.0.1:{port}"
    files = {"cert_file": "certs/n1.crt", "key_file": "certs/n1.key", "trusted_ca_file": "certs/ca.crt"}
    member, _, peer, _ = local_node(listen_client_urls=[client], **files)
    async with member:
        credential = ("--cert", "certs/app.crt", "--key", "certs/app.key")
        assert "etcdserver" in await curl(*credential, f"{client}/version", user=NOBODY)
        assert "etcdserver" not in await curl(f"{peer}/version", user=NOBODY)


async def test_request_of_another_user_who_has_closed_its_socket_has_no_effect():
    if os.geteuid() != 0:
        missing_program("only root can act as another user")
    member, client, *_ = local_node()
    body = '{"key": "a2V5", "value": "eA=="}'
    request = f"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    script = f'printf %s "$1" > /dev/tcp/127.0.0.1/{client.rpartition(":")[2]}'
    async with member as db:
        # This blocks the member's loop, so it accepts the connection only after the sender has closed it.
        subprocess.run(["bash", "-c", script, "-", request], user=NOBODY, check=True)  # noqa: ASYNC221
        assert await trio.to_thread.run_sync(status, client, "/version", {}) == 200  # accepted after it
        await db.put("other", "value")
        assert await db.get("key") is None


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_kernel_names_the_user_of_an_open_socket_only(family, host):
    try:
        listener = socket.create_server((host, 0), family=family)
    except OSError:
        pytest.skip("this host has no IPv6")
    with listener, socket.create_connection(listener.getsockname()[:2]) as dialer:
        ends = (dialer.getsockname(), dialer.getpeername())
        assert portable.tcp_socket_user(family, *ends) == os.geteuid()
        # No connection has these addresses, so the kernel describes the listener.
        assert portable.tcp_socket_user(family, listener.getsockname(), (host, 1)) is None
        dialer.close()
        assert portable.tcp_socket_user(family, *ends) is None


def failing_with(code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    return fail


async def test_loopback_stays_open_with_a_warning_where_the_kernel_cannot_tell(monkeypatch, caplog):
    monkeypatch.setattr(portable, "tcp_socket_user", failing_with(errno.EAFNOSUPPORT))
    member, client, *_ = local_node()
    async with member:
        assert await trio.to_thread.run_sync(status, client, "/version", {}) == 200
    assert "every user of this host can use this port" in caplog.text


async def test_shortage_of_descriptors_opens_no_port(monkeypatch, caplog):
    member, client, *_ = local_node()
    async with member:
        monkeypatch.setattr(portable, "tcp_socket_user", failing_with(errno.EMFILE))
        assert await trio.to_thread.run_sync(status, client, "/version", {}) == 503
    assert "rejected a connection whose user is unknown" in caplog.text
    with pytest.raises(tercet.MemberStopped, match="Too many open files"):
        async with local_node()[0]:
            pass


def status(url, path, headers):
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=TIMEOUT)) as connection:
        connection.request("GET", path, headers=headers)
        return connection.getresponse().status


async def test_web_page_reaches_neither_the_client_port_nor_the_peer_port():
    member, client, peer, metrics = local_node(host="127.0.0.2")
    rebound = {"Host": "other.example:2379", "Origin": "http://other.example:2379"}
    requests = [
        ({"Origin": "http://other.example"}, 403),
        ({"Origin": "null"}, 403),
        (rebound, 421),
        ({"Host": "localhost:8000", "Origin": "http://localhost:8000"}, 200),
        ({"Host": "[::1]:2379"}, 200),
        ({}, 200),
    ]
    async with member:
        for url in (client, peer):
            for headers, expected in requests:
                assert await trio.to_thread.run_sync(status, url, "/version", headers) == expected, headers
        assert await trio.to_thread.run_sync(status, metrics, "/livez", {"Host": "pod:2381"}) == 200
