"""The kinds of callers in the table of access, and the sets of them that a row can allow.

The *whole* is the prefix ``k/`` and the state machine ``shop``. The *part* has the first and the last keys of
the whole, but not those in between. Only root has access to anything else.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from tests.support.e2e.processes import HOST
from tests.support.net.tls.certificates import Authority, Pair

WHOLE = [(b"k/", b"k0"), (b"machine/shop/", b"machine/shop0")]
_METHODS_IN_PART = (b"", b"sell", b"note", b"@events", b"@subscriptions/first", b"jobs.fetch")
PART = [
    (b"k/", b"k/b"), (b"k/b/5", b""), (b"k/c", b"k0"),
    *((b"machine/shop/" + method, b"") for method in _METHODS_IN_PART),
]  # fmt: skip


class Grants(NamedTuple):
    """The ranges of a user's only role, which has the name of the user."""

    read: list[tuple[bytes, bytes]]
    write: list[tuple[bytes, bytes]]


GRANTS = {
    "unprivileged": Grants([], []),
    "reader": Grants(WHOLE, []),
    "writer": Grants([], WHOLE),
    "editor": Grants(WHOLE, WHOLE),
    "partial": Grants(PART, PART),
    "partial-reader": Grants(PART, WHOLE),
    "partial-writer": Grants(WHOLE, PART),
}

#: These present a valid certificate with a user's name, and no token. Only gRPC reads that name.
CERTIFIED = {"root's certificate": "root", "reader's certificate": "reader"}
#: These connect to the TLS port, which must close the connection. Their certificates name root.
BAD_CERTIFICATES = ("revoked certificate", "expired certificate", "foreign certificate", "no certificate")
#: The first has the index of root's token with another secret. The second had the root role, and its password
#: has changed since the login. In the v2 API, both send a wrong password.
BAD_TOKENS = frozenset({"wrong secret", "revoked token"})

NOBODY: frozenset[str] = frozenset()
ROOT = frozenset({"root"})
READS_WHOLE = ROOT | {"reader", "editor", "partial-writer"}
WRITES_WHOLE = ROOT | {"writer", "editor", "partial-reader"}
READS_PART = READS_WHOLE | {"partial", "partial-reader"}
WRITES_PART = WRITES_WHOLE | {"partial", "partial-writer"}
USERS = ROOT | frozenset(GRANTS)
ANYONE = USERS | BAD_TOKENS | {"anonymous"}

CALLERS = (*sorted(ANYONE), *CERTIFIED, *BAD_CERTIFICATES)


class Certificates:
    """The files of a member's TLS port in ``directory``, and the certificates of the callers."""

    def __init__(self, directory: Path) -> None:
        self.authority = Authority(directory, fixed_size=True)
        self.server = self.authority.sign("server", hosts=[HOST])
        other_authority = Authority(directory, "other", fixed_size=True)
        self.pairs: dict[str, Pair | None] = {
            **{caller: self.authority.sign(user, hosts=[HOST]) for caller, user in CERTIFIED.items()},
            "revoked certificate": (revoked := self.authority.sign("root", hosts=[HOST], file="revoked")),
            "expired certificate": self.authority.sign("root", hosts=[HOST], days=(-9, -1), file="expired"),
            "foreign certificate": other_authority.sign("root", hosts=[HOST], file="foreign"),
            "no certificate": None,
        }
        self.crl_file = self.authority.revoke(revoked.serial)
        crl = x509.load_pem_x509_crl(Path(self.crl_file).read_bytes())
        Path(self.crl_file).write_bytes(crl.public_bytes(Encoding.DER))  # etcd 3.7 does not read PEM
        #: The content of each file, for a simulated disk.
        self.files = {str(path): path.read_bytes() for path in directory.iterdir()}

    def flags(self, prefix: str = "") -> list[str]:
        """Return the flags of the client port, or with the prefix "peer-" those of the peer port."""
        return [
            f"--{prefix}cert-file={self.server.cert_file}",
            f"--{prefix}key-file={self.server.key_file}",
            f"--{prefix}trusted-ca-file={self.authority.file}",
            f"--{prefix or 'client-'}crl-file={self.crl_file}",
        ]


def client_context(pair: Pair | None) -> ssl.SSLContext:
    """Return a context that presents a certificate and trusts any server, so that only servers reject."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if pair is not None:
        context.load_cert_chain(pair.cert_file, pair.key_file)
    return context
