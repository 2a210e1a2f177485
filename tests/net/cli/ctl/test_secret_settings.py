"""When ``tercetctl`` and ``tercetutl`` use the secret, and which user their certificate names."""

from __future__ import annotations

import shutil

import pytest
import trio

import tercet
from tercet.net.cli.ctl import connect
from tercet.net.cli.ctl.command_lookup import all_flags, find
from tercet.net.cli.ctl.context import Context
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.errors import BAD_ARGS, Failure
from tercet.net.cli.ctl.run import run_program
from tercet.net.config.goflags.parser import parse_flags
from tercet.net.tls.settings import ClientTls
from tercet.net.tls.verify import common_name_in

from tests.support.e2e.processes import TIMEOUT, free_ports
from tests.support.net.tls.certificates import Authority

SECRET = "5e" * 32
PLAINTEXT = "plaintext"
CERTIFICATES = "other certificates"


def mirror(flags: str, environment: dict[str, str]) -> Context:
    path, rest = find(ETCDCTL, ["make-mirror", *flags.split()])
    return Context(ETCDCTL, path, parse_flags(all_flags(ETCDCTL, path), rest), environment)


def identity(tls: ClientTls | None) -> str:
    """Return the user in a certificate from the secret, or else the kind of connection."""
    if tls is None:
        return PLAINTEXT
    return common_name_in(tls.files.read(tls.cert_file)) if tls.from_secret else CERTIFICATES


@pytest.mark.parametrize(
    ("flags", "source", "destination"),
    [
        ("", "root", "root"),
        ("--user=app:p", "", "root"),
        ("--user=app:", "", "root"),
        ("--password=p", "", "root"),
        ("--auth-jwt-token=t", "", "root"),
        ("--dest-user=app:p", "root", ""),
        ("--dest-password=p", "root", ""),
        ("--insecure-transport", "root", "root"),
        ("--dest-insecure-transport", "root", PLAINTEXT),
        ("--dest-insecure-transport=false", "root", "root"),
        ("--insecure-skip-tls-verify", CERTIFICATES, "root"),
        ("--cacert={ca}", CERTIFICATES, "root"),
        ("--cert={cert} --key={key}", CERTIFICATES, "root"),
        ("--dest-cacert={ca}", "root", CERTIFICATES),
    ],
)
def test_holder_of_the_secret_is_root_only_without_other_credentials(flags, source, destination, tmp_path):
    authority = Authority(tmp_path)
    pair = authority.sign("app")
    flags = flags.format(ca=authority.file, cert=pair.cert_file, key=pair.key_file)
    context = mirror(flags, {"TERCET_SECRET": SECRET})
    assert identity(context.settings().tls) == source
    assert identity(context.destination("copy:2379").tls) == destination


@pytest.mark.parametrize("environment", [{}, {"TERCET_SECRET": SECRET}], ids=["no secret", "secret"])
@pytest.mark.parametrize("flag", ["cert", "key"])
def test_half_of_a_key_pair_selects_neither_plaintext_nor_root(flag, environment):
    with pytest.raises(Failure):
        mirror(f"--{flag}=missing", environment).settings()


@pytest.mark.parametrize(
    ("flags", "source", "destination"),
    [
        ("", PLAINTEXT, PLAINTEXT),
        ("--insecure-transport=false", CERTIFICATES, PLAINTEXT),
        ("--dest-insecure-transport=false", PLAINTEXT, CERTIFICATES),
    ],
)
def test_plaintext_can_be_declined_without_a_secret(flags, source, destination):
    context = mirror(flags, {})
    assert identity(context.settings().tls) == source
    assert identity(context.destination("copy:2379").tls) == destination


@pytest.mark.parametrize("records", ["_etcd-client-ssl.", "_etcd-client."])
def test_secure_discovery_requires_a_certificate_for_the_domain(records, monkeypatch):
    """That includes the fallback to ``--endpoints``, after all discovered ones were ignored as plaintext."""
    found = (("n1.example.test", 2379),)
    monkeypatch.setattr(connect, "lookup_services", lambda name: found if name.startswith(records) else ())
    flags = "--discovery-srv=example.test --insecure-discovery"
    assert mirror(f"{flags}=false", {}).settings().tls == ClientTls(server_name="example.test")
    assert mirror(f"{flags}=true", {}).settings().tls is None


@pytest.mark.parametrize("variable", ["TERCET_SECRET", "TERCET_SECRET_FILE"])
def test_empty_variable_does_not_select_plaintext(variable):
    with pytest.raises(Failure, match=f"{variable} is empty"):
        mirror("", {variable: ""}).settings()


async def test_recovery_reaches_the_running_members_with_the_secret(tmp_path, capfd):
    # With etcd's flags, the stored URL has the scheme http, and a plaintext dial finds no member there.
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    options = {"initial_cluster": f"n1={url}", "listen_client_urls": [], "secret": SECRET, "timeout": TIMEOUT}
    options |= {"data_dir": tmp_path / "n1", "heartbeat_interval": 10, "election_timeout": 100}
    async with tercet.member("n1", **options):
        pass
    shutil.copytree(tmp_path / "n1", tmp_path / "copy")
    async with tercet.member("n1", **options):
        command = ["recover", str(tmp_path / "copy")]
        assert await trio.to_thread.run_sync(run_program, ETCDUTL, command, {"TERCET_SECRET": SECRET}) == 1
    assert "still has a quorum" in capfd.readouterr().err


@pytest.mark.parametrize("flag", ["cacert", "cert", "key"])
def test_recovery_does_not_replace_given_certificates_with_the_secret(flag, tmp_path):
    """With the wrong credentials, it would take running members for lost ones."""
    command = ["recover", f"--{flag}={tmp_path}/missing.pem", str(tmp_path)]
    assert run_program(ETCDUTL, command, {"TERCET_SECRET": SECRET}) == BAD_ARGS
