"""How the names in a certificate match a host, and the address from which it is presented."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tercet.net.tls.host_names import matches_host
from tercet.net.tls.verify import CertificateRejected, check_remote, common_name_in

from tests.support.net.tls.certificates import Authority


def certificate_for(names: str) -> dict[str, object]:
    """Return a certificate in the format of ``ssl``. A name that starts with a digit is an address."""
    entries = [("IP Address" if name[0].isdigit() else "DNS", name) for name in names.split()]
    return {"subjectAltName": (*entries, ("URI", "n1.a.example"))}


@pytest.mark.parametrize(
    ("names", "matching", "other"),
    [
        ("*.a.example", "x.a.example X.A.Example.", "a.example y.x.a.example .a.example x.b.example"),
        ("first N1.Example", "n1.example n1.example.", "n1 x.n1.example xn1.example n1.example.."),
        ("n1.example.", "N1.example.", "n1.example"),
        ("*.members", "n1.members n_1.members *.members", "members -n.members a$.members ä.members"),
        ("* *.", "*", "n1 n1."),
        ("k.example", "", "\N{KELVIN SIGN}.example"),
        ("n*.example", "", "n1.example"),
        ("0:0:0:0:0:0:0:1", "::1 [::1] ::1%lo", "127.0.0.1 ::2"),
        ("10.0.0.2 10.0.0.1", "10.0.0.1 ::ffff:10.0.0.1", "10.0.0.10 n1.a.example"),
    ],
)
def test_wildcards_and_addresses_match_as_in_go(names: str, matching: str, other: str) -> None:
    hosts = [*matching.split(), *other.split()]
    assert [host for host in hosts if matches_host(certificate_for(names), host)] == matching.split()


def test_dns_name_does_not_match_an_address() -> None:
    assert not matches_host({"subjectAltName": (("DNS", "10.0.0.1"),)}, "10.0.0.1")


class SlowResolver:
    """Knows one host, and takes 3 seconds for a lookup. That of the name "silent" takes a minute."""

    async def lookup_host(self, host: str) -> tuple[str, ...]:
        assert "*" not in host
        await trio.sleep(60 if host == "silent" else 3)
        if host != "n1.a.example":
            raise OSError("no such host")
        return ("10.0.0.1", "::ffff:10.0.0.9", "fd00::1")

    async def lookup_address(self, address: str) -> tuple[str, ...]:
        await trio.sleep(3)
        if address == "10.0.0.3":
            raise OSError("no such address")
        return ("else.where", "n1.a.example") if address == "10.0.0.1" else ("else.where",)


@pytest.mark.parametrize(
    ("names", "remote", "reason"),
    [
        ("", "10.0.0.1:77", ""),
        ("10.0.0.1 silent", "10.0.0.1:77", ""),
        ("0::1", "[::1]:77", ""),
        ("0::1", "[::2]:77", "x509: certificate is valid for 0::1, not ::2"),
        (
            "10.0.0.2 10.0.0.3",
            "10.0.0.1:77",
            "x509: certificate is valid for 10.0.0.2, 10.0.0.3, not 10.0.0.1",
        ),
        ("10.0.0.2 n1.a.example", "10.0.0.1:77", ""),
        ("n1.a.example", "10.0.0.9:77", ""),
        ("n1.a.example", "[fd00::1]:77", ""),
        ("n1.a.example", "10.0.0.2:77", 'tls: "10.0.0.2" does not match any of DNSNames ["n1.a.example"]'),
        ("n2.a.example", "10.0.0.1:77", "does not match"),
        ("silent n3.a.example n2.a.example n1.a.example", "10.0.0.1:77", ""),
        ("*.b.example *.a.example", "10.0.0.1:77", ""),
        ("*.b.example n1.a.example", "10.0.0.9:77", ""),
        ("*.a.example", "10.0.0.2:77", "does not match"),
        ("*.a.example", "10.0.0.3:77", "does not match"),
        (
            "*.b.example else.where",
            "10.0.0.2:77",
            "does not match",
        ),  # only a wildcard uses the reverse record
        ("*.a.example", "local:0", ""),
    ],
)
async def test_remote_address_must_belong_to_a_name_and_lookups_do_not_add_up(
    autojump_clock: trio.abc.Clock, names: str, remote: str, reason: str
) -> None:
    with trio.fail_after(4):
        if reason:
            with pytest.raises(CertificateRejected) as caught:
                await check_remote(certificate_for(names), remote, SlowResolver())
            assert reason in str(caught.value)
        else:
            await check_remote(certificate_for(names), remote, SlowResolver())


@pytest.mark.parametrize("name", ["alice", ""])
def test_common_name_is_read_from_a_file(tmp_path: Path, name: str) -> None:
    assert common_name_in(Authority(tmp_path).sign(name).certificate) == name
