"""``tls=``: the directory of ``tercet certs`` secures both ports, and its errors name a working remedy."""

from __future__ import annotations

import resource
import shlex
import shutil
import subprocess
import time
from contextlib import AbstractAsyncContextManager, closing
from pathlib import Path
from typing import Any

import pytest
import trio
from click.testing import CliRunner
from cryptography import x509

import tercet
from tercet.net.background.certificate_check import with_checked_files
from tercet.net.config.command_line import parse
from tercet.net.connections.dial import Dialer
from tercet.net.real.client_world import client_world
from tercet.net.real.launch import TERCET
from tercet.net.real.world import real_world
from tercet.net.tls.authority import Authority, Pair
from tercet.net.tls.commands import certs
from tercet.net.tls.context import ClientCredentials, ServerCredentials, peer_client_tls
from tercet.net.tls.directory import check_member, client_tls
from tercet.net.tls.expiry import expiry_samples

from tests.support.e2e.processes import TIMEOUT, free_ports


def issue(arguments: str) -> None:
    result = CliRunner().invoke(certs, shlex.split(arguments))
    assert result.exit_code == 0, result.output


@pytest.fixture(autouse=True)
def certificates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    issue("--member n1=10.0.0.1 --client app")


def member(name: str, **flags: Any) -> AbstractAsyncContextManager[tercet.Client]:
    return tercet.member(name, **{"tls": "certs", "log_level": "fatal", "timeout": TIMEOUT, **flags})


def own_files(name: str) -> Path:
    Path(name).mkdir()
    for file in ("ca.crt", f"{name}.crt", f"{name}.key"):
        shutil.copy(f"certs/{file}", name)
    return Path(name)


async def get_version(url: str, name: str) -> bytes:
    world = client_world("test")
    with closing(await Dialer(world, client_tls(world, "certs", name)).dial(url)) as connection:
        await connection.send_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return await connection.receive(100)


@pytest.mark.costly
async def test_members_need_only_their_own_key_and_the_peer_port_rejects_a_client() -> None:
    first, second, endpoint = (f"https://127.0.0.1:{port}" for port in free_ports(3))
    cluster = f"n1={first},n2={second}"
    copied_earlier = own_files("n1")
    issue("--member n2=10.0.0.2")

    async def run_second() -> None:
        async with member("n2", tls=own_files("n2"), initial_cluster=cluster, listen_client_urls=[]):
            await trio.sleep_forever()

    with trio.fail_after(TIMEOUT):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_second)
            async with member("n1", tls=copied_earlier, initial_cluster=cluster, listen_client_urls=endpoint):
                for directory in (own_files("app"), Path("n2")):
                    async with tercet.connect(endpoint, tls=directory, timeout=TIMEOUT) as db:
                        await db.put("a", "1")
                assert b"200" in await get_version(first, "n2")
                with pytest.raises(OSError, match=r"(?i)unknown.ca|reset|broken pipe"):
                    await get_version(first, "app")
            nursery.cancel_scope.cancel()


def issue_for_one_day(days_from_now: int) -> None:
    authority = Authority(Pair(Path("certs/ca.crt").read_bytes(), Path("certs/ca.key").read_bytes()))
    pair = authority.sign("n1", ["10.0.0.1"], time.time() + days_from_now * 86400, days=1)
    Path("certs/n1.crt").write_bytes(pair.certificate)
    Path("certs/n1.key").write_bytes(pair.key)


def replace_authority() -> None:
    Path("certs/ca.crt").unlink()
    Path("certs/ca.key").unlink()
    issue("--client other")


def append_authority() -> None:
    Path("certs/n1.crt").write_text(Path("certs/n1.crt").read_text() + Path("certs/ca.crt").read_text())


def issue_without_intermediate() -> None:
    """Give n1 a client's certificate, followed by the members' issuer."""
    issuer = Path("certs/n1.crt").read_text().partition("-----END CERTIFICATE-----\n")[2]
    issue("--client n1 --renew")
    Path("certs/n1.crt").write_text(Path("certs/n1.crt").read_text() + issuer)


MISTAKES = {
    "not a member's certificate": issue_without_intermediate,
    "ca.crt: no such file": lambda: shutil.rmtree("certs"),
    "n1.key: no such file": Path("certs/n1.key").unlink,
    "does not match": lambda: shutil.copy("certs/app.key", "certs/n1.key"),
    "not a member's": lambda: issue("--client n1 --renew"),
    "not valid for 10.0.0.1": lambda: issue("--member n1=10.0.0.9 --renew"),
    "expired": lambda: issue_for_one_day(-2),
    "local issuer": replace_authority,
    "only by its issuer": append_authority,
}


@pytest.mark.parametrize("message", MISTAKES)
async def test_error_has_the_command_that_repairs_the_files(message: str) -> None:
    MISTAKES[message]()
    with pytest.raises(tercet.MemberStopped, match=message) as caught:
        async with member("n1", initial_cluster="n1=https://10.0.0.1:2380"):
            pass
    assert not await trio.Path("n1.etcd").exists()
    issue(str(caught.value).split("`")[1].removeprefix("tercet certs"))
    check_member(client_world("test"), "certs", "n1", ["https://10.0.0.1:2380"])


@pytest.mark.parametrize(
    "flags",
    [
        {"listen_client_urls": "http://127.0.0.1:1"},
        {"initial_cluster": "n1=https://10.0.0.1:1,n2=http://10.0.0.2:1"},
        {"peer_trusted_ca_file": "certs/ca.crt"},
        {"client_cert_auth": "false"},
        {"listen_client_http_urls": "http://127.0.0.1:1"},
        {"listen_peer_urls": "unix://peer:1"},
        {"tls": ""},
        {"config_file": "/dev/null"},
    ],
)
async def test_member_rejects_settings_that_weaken_tls(flags: dict[str, str]) -> None:
    with pytest.raises(ValueError, match="tls="):
        async with member("n1", **flags):
            pass


def test_variable_secures_both_ports_of_a_standalone_member() -> None:
    config = parse(["--name=n1", "--peers=n1=10.0.0.1"], {"ETCD_TLS_DIR": "certs"}).config
    assert config.listen_client_urls == ("https://10.0.0.1:2379",)
    assert config.listen_peer_urls == ("https://10.0.0.1:2380",)
    assert (config.client_tls.client_cert_auth, config.client_tls.trusted_ca_file) == (True, "certs/ca.crt")
    assert (config.peer_tls.client_cert_auth, config.peer_tls.trusted_ca_file) == (True, "certs/n1.crt")


@pytest.mark.costly
def test_standalone_member_does_not_start_if_its_peer_port_would_trust_clients() -> None:
    append_authority()
    command = [*TERCET, "--name=n1", "--peers=n1=10.0.0.1", "--tls-dir=certs"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 1
    assert "tercet: cannot use certs/n1.crt: it is not a member's" in done.stderr


def test_client_does_not_guess_between_users_or_fall_back_to_plaintext() -> None:
    assert client_tls(client_world("test"), "certs", "").cert_file == "certs/app.crt"
    issue("--client root")
    assert not tercet.connect(tls="certs", user="root")._rpc.has_login
    with pytest.raises(ValueError, match="app, root: select one with user="):
        tercet.connect_sync(tls="certs")
    with pytest.raises(ValueError, match="tercet certs --out certs --client ann"):
        tercet.connect(tls="certs", user="ann")
    with pytest.raises(ValueError, match="tercet certs --out typo --client NAME"):
        tercet.connect(tls="typo")
    with pytest.raises(ValueError, match="not encrypted"):
        tercet.connect("http://n1:2379", tls="certs")
    with pytest.raises(ValueError, match="tls= replaces"):
        tercet.connect(tls="certs", cacert="other.crt")


def test_client_without_a_clients_key_uses_a_members_and_is_advised_to_renew_it_as_such() -> None:
    world = client_world("test")
    Path("certs/app.key").unlink()
    assert client_tls(world, "certs", "").cert_file == "certs/n1.crt"
    issue_for_one_day(-2)
    with pytest.raises(ValueError, match=r"certificate has expired\. Run `.* --member n1=HOST --renew`"):
        client_tls(world, "certs", "")
    with pytest.raises(ValueError, match=r"app.crt: open certs/app.key: .* --client app --renew`"):
        client_tls(world, "certs", "app")
    Path("certs/n1.key").unlink()
    with pytest.raises(ValueError, match=r"has no key of a client or a member.* --client NAME`"):
        client_tls(world, "certs", "")


def test_client_verifies_unchanged_files_once_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    world = real_world("test", environment={})
    counts = []
    for now in (600.0, 659.0, 660.0):
        monkeypatch.setattr(type(world.clock), "wall", lambda _, now=now: now)
        client_tls(world, "certs", "app")
        counts.append(world.cached.cache_info().misses)
    assert counts == [1, 1, 2]


def test_certificates_are_valid_on_a_host_whose_clock_is_behind() -> None:
    for name in ("ca", "n1", "app"):
        for certificate in x509.load_pem_x509_certificates(Path(f"certs/{name}.crt").read_bytes()):
            assert certificate.not_valid_before_utc.timestamp() <= time.time() - 300


def test_certificate_from_the_future_gets_advice_about_the_clock() -> None:
    issue_for_one_day(2)
    with pytest.raises(ValueError, match=r"not yet valid.*Correct the clock") as caught:
        check_member(client_world("test"), "certs", "n1", ["https://10.0.0.1:2380"])
    assert "renew" not in str(caught.value)


@pytest.mark.parametrize("message", MISTAKES)
def test_running_member_keeps_its_last_good_files_until_a_mistake_is_repaired(message: str) -> None:
    world = client_world("test")
    config = parse(["--name=n1", "--peers=n1=10.0.0.1", "--tls-dir=certs"], {}).config
    config = with_checked_files(world, config)
    server = ServerCredentials(world, config.peer_tls)
    context = server.context()
    shutil.copytree("certs", "good")

    def expiries() -> list[float]:
        return [sample.value for sample in expiry_samples(world, config.client_tls, config.peer_tls)]

    MISTAKES[message]()
    assert server.context() is context
    assert ClientCredentials(world, peer_client_tls(config.peer_tls)).context()  # a first dial
    assert config.peer_tls.files is not None
    assert message.removeprefix("ca.crt") in config.peer_tls.files.reload()
    assert not any(expiries())

    shutil.copytree("good", "certs", dirs_exist_ok=True)
    issue("--member n1=10.0.0.1 --renew")
    assert server.context() is not context
    assert all(expiries())


@pytest.mark.parametrize("has_wrong_key", [False, True])
def test_lack_of_descriptors_neither_starts_nor_ends_a_report_of_unusable_files(has_wrong_key: bool) -> None:
    world = client_world("test")
    config = parse(["--name=n1", "--peers=n1=10.0.0.1", "--tls-dir=certs"], {}).config
    config = with_checked_files(world, config)

    def report() -> tuple[str, list[float]]:
        assert config.peer_tls.files is not None
        samples = expiry_samples(world, config.client_tls, config.peer_tls)
        return config.peer_tls.files.reload(), [sample.value for sample in samples]

    if has_wrong_key:
        MISTAKES["does not match"]()
    expected = report()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        reported = report()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert reported == expected
