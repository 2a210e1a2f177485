"""No message shows a part of a password in an address, whatever its characters."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator

import pytest
from click.testing import CliRunner

import tercet
from tercet.__main__ import _run
from tercet.net.cli.ctl.context import Context, read_endpoints
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.errors import Failure
from tercet.net.cli.ctl.run import run_program
from tercet.net.client.recipes.health import HealthCheck, HealthMonitor
from tercet.net.common.user_input import displayable, split_addresses
from tercet.net.config.command_line import parse
from tercet.net.config.goflags.parser import Parsed
from tercet.net.proxies.commands import gateway
from tercet.net.real.client_world import client_world

MIDDLES = (
    *",\n /?#=@:'\"[]\\%$",
    ", ",
    ",,",
    "@ ",
    "' ",
    '" ',
    ",x:",
    "@x,",
    ",x,",
    "[x]",
    ",http://",
    "@x:1,x:",
    "@x:1,http://x:",
    ",unix:/",
    ",a=unix:///",
)


def addresses() -> Iterator[str]:
    """Yield addresses whose password starts with "qq" or 4711, and ends with "zz"."""
    for scheme in ("http://", ""):
        for middle in MIDDLES:
            yield f"{scheme}u:qq{middle}zz@127.0.0.1:1"
            yield f"{scheme}u:4711{middle}zz@127.0.0.1:1"
        yield f"{scheme}u://qqzz@127.0.0.1:1"


def assert_hidden(shown: str) -> None:
    assert not any(part in shown for part in ("qq", "4711", "zz")), shown


def member(flag: str, prefix: str = "") -> Callable[[str], str]:
    def read(address: str) -> str:
        startup = parse([], {f"ETCD_{flag}": prefix + address})
        return json.dumps([startup.warnings, startup.config.initial_cluster_problem, repr(startup.config)])

    return read


def tercetctl(address: str) -> object:
    flags = {"endpoints": tuple(address.split(",")), "debug": True}
    return Context(ETCDCTL, (ETCDCTL.root,), Parsed(flags, arguments=[]), {}).settings().endpoints


READERS = {
    "connect": tercet.connect,
    "urls": member("LISTEN_CLIENT_URLS"),
    "cluster": member("INITIAL_CLUSTER", "default="),
    "cluster without a name": member("INITIAL_CLUSTER"),
    "peers": member("PEERS", "default="),
    "tercetctl": tercetctl,
    "v2 commands": read_endpoints,
}


@pytest.mark.parametrize("reader", READERS)
def test_address_shows_no_part_of_its_password(reader: str, capfd: pytest.CaptureFixture[str]) -> None:
    for address in addresses():
        try:
            shown = str(READERS[reader](address))
        except (ValueError, Failure) as problem:
            shown = str(problem)
        assert_hidden(shown + capfd.readouterr().err)


def test_proxy_shows_no_part_of_a_password() -> None:
    result = CliRunner().invoke(gateway, ["start", "--endpoints=http://u:qq,zz@127.0.0.1:1"])
    assert result.exit_code == 2 and "u:***@" in result.output
    assert_hidden(result.output)


@pytest.mark.parametrize("flag", ["discovery", "discovery-proxy", "discovery-endpoints"])
def test_discovery_url_with_a_password_is_rejected(flag: str) -> None:
    with pytest.raises(ValueError, match="must not contain a password") as raised:
        parse([f"--{flag}=http://u:qq,zz@127.0.0.1:1"], {})
    assert_hidden(str(raised.value))


@pytest.mark.parametrize("middle", "/# ")
def test_invalid_health_check_shows_no_part_of_its_password(middle: str) -> None:
    with pytest.raises(ValueError, match=r"u:\*\*\*@") as raised:
        HealthMonitor(client_world("test"), HealthCheck(f"http://u:qq{middle}zz@127.0.0.1:1/"), 1, 1, 1, 1)
    assert_hidden(str(raised.value))


@pytest.mark.parametrize(
    "line", ["--user u:qq zz get", "--user=u:qq zz get", "--user u --password qq zz get"]
)
def test_password_without_quotes_is_not_shown_as_a_command(
    line: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_program(ETCDCTL, line.split(), {}) == 1
    assert_hidden(shown := capfd.readouterr().err)
    assert "put quotes" in shown


@pytest.mark.parametrize(
    "text",
    [
        "h:1,i:2", "h,u:p@i:2", "u:p@h:1,i:2", "a=HTTP://h,b=https://user@i:2", "h:1,unix:///run/user@1/socket",
        "h:1,unix:///run/tercet@a.socket", "h:1,unix:///run/user@1/socket:2",
    ],
)  # fmt: skip
def test_list_of_whole_addresses_is_split(text: str) -> None:
    assert split_addresses(text) == tuple(text.split(","))


def test_user_whose_name_starts_like_a_scheme_is_removed() -> None:
    assert read_endpoints("unixadmin:p@h:1") == ("h:1",)
    assert read_endpoints("unix://a@b:0") == ("unix://a@b:0",)


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ('bad "u:a b@h" for -x: parse "u:a b@h"', 'bad "u:***@h" for -x: parse "u:***@h"'),
        ("the node's URL: http://u:a' @b@h:1 is bad", "the node's URL: http://u:***@h:1 is bad"),
        ("no such user: me@example.org", "no such user: me@example.org"),
    ],
)
def test_message_keeps_what_is_no_password(message: str, shown: str) -> None:
    assert displayable(message) == shown


def test_password_is_not_shown_as_an_unexpected_argument(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        _run(["secret", "http://u:qq@h:1"])
    assert "http://u:***@h:1" in capfd.readouterr().err
