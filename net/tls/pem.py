"""Find the blocks of a PEM file, and write them as OpenSSL and ``cryptography`` expect them.

Both libraries reject blank lines, and each silently skips some blocks of files that were cut or joined. This
module only removes white space and the text around the blocks. The libraries parse their content.

Every function raises ``TlsError``, which names ``path``. It starts with Go's message, if Go has one.

Source: RFC 7468, section 3, "lax" parsing.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from ..common.user_files import unreadable_form
from .settings import TlsError

#: A block starts a line, or follows another block directly. One that is commented out does not count.
_BLOCK: Final = re.compile(
    r"(?:^|(?<=-----))[ \t]*-----BEGIN ([A-Z0-9 ]+)-----([^-]*(?:-{1,4}[^-]+)*)-----END \1-----",
    re.MULTILINE,
)
#: The first or last line of a block, also if a copy or a word processor has lost some of its hyphens.
_BOUNDARY: Final = re.compile(r"^[ \t]*(?:-----(?:BEGIN|END) |-*(?:BEGIN|END) CERTIFICATE-*$)", re.MULTILINE)
#: An ASN.1 sequence of more than 127 bytes, or the version of a short private key.
_DER_START: Final = re.compile(rb"\x30(?:[\x80-\x83]|.\x02\x01)", re.DOTALL)
_CERTIFICATE_KINDS: Final = ("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE")
#: OpenSSL would skip these blocks of a CA file, although their writer expects them to take effect.
_ADVICE_BY_SKIPPED_KIND: Final = {
    "TRUSTED CERTIFICATE": "convert it with 'openssl x509'",
    "PKCS7": "convert it with 'openssl pkcs7 -print_certs'",
    "X509 CRL": "move it to the file of --client-crl-file or --peer-crl-file",
}


class Block(NamedTuple):
    """One block of a PEM file."""

    kind: str  # such as "CERTIFICATE"
    body: str

    def encode(self) -> bytes:
        lines = (f"-----BEGIN {self.kind}-----", *self.body.split(), f"-----END {self.kind}-----", "")
        return "\n".join(lines).encode()


def blocks_in(data: bytes, path: str) -> list[Block]:
    """Return the blocks of a file, in order. It may have none, but not a part of one."""
    text = b"\n".join(data.splitlines()).decode("ascii", "ignore")  # only comments and a BOM are not ASCII
    around_blocks = _BLOCK.sub(lambda block: "\n" * block[0].count("\n"), text)
    boundary = _BOUNDARY.search(around_blocks)
    if boundary is not None:
        line = around_blocks.count("\n", 0, boundary.start()) + 1
        raise TlsError(
            f"tls: {path} has an incomplete PEM block at line {line}: each block needs a -----BEGIN line and"
            " an -----END line, with five hyphens on both sides"
        )
    blocks = [Block(kind, body) for kind, body in _BLOCK.findall(text)]
    if any("\\n" in block.body for block in blocks):  # it was copied from a JSON string
        raise TlsError(f"tls: {path} has \\n instead of line breaks: replace them")
    return blocks


def certificates_in(data: bytes, path: str) -> bytes:
    """Return the certificates of a file as PEM, without its other blocks. There is at least one."""
    blocks = blocks_in(data, path)
    certificates = [block for block in blocks if block.kind in _CERTIFICATE_KINDS]
    if certificates:
        return _joined(certificates)
    if not blocks:
        problem = "failed to find any PEM data in certificate input"
    elif len(blocks) == 1 and blocks[0].kind.endswith("PRIVATE KEY"):
        problem = (
            "failed to find certificate PEM data in certificate input, but did find a private key;"
            " PEM inputs may have been switched"
        )
    else:
        problem = f'failed to find "CERTIFICATE" PEM block in certificate input {_skipped(blocks)}'
    raise TlsError(f"tls: {problem} ({described(data, path)})")


def authorities_in(data: bytes, path: str) -> bytes:
    """Like ``certificates_in``, for a file of trusted CAs."""
    blocks = blocks_in(data, path)
    for block in blocks:
        advice = _ADVICE_BY_SKIPPED_KIND.get(block.kind)
        if advice is not None:
            raise TlsError(f"tls: the CA file {path} has a block of the type {block.kind}: {advice}")
    certificates = [block for block in blocks if block.kind in _CERTIFICATE_KINDS]
    if not certificates:
        raise TlsError(f"tls: no certificate found in {described(data, path)}")
    return _joined(certificates)


def private_key_in(data: bytes, path: str) -> bytes:
    """Return the first private key of a file as PEM. It is not encrypted."""
    blocks = blocks_in(data, path)
    key = next((block for block in blocks if block.kind.endswith("PRIVATE KEY")), None)
    if key is None:
        if not blocks:
            problem = "failed to find any PEM data in key input"
        elif [block.kind for block in blocks] == ["CERTIFICATE"]:
            problem = "found a certificate rather than a key in the PEM for the private key"
        else:
            problem = (
                f'failed to find PEM block with type ending in "PRIVATE KEY" in key input {_skipped(blocks)}'
            )
        raise TlsError(f"tls: {problem} ({described(data, path)})")
    if key.kind == "ENCRYPTED PRIVATE KEY" or "4,ENCRYPTED" in key.body:
        raise TlsError(f"tls: the private key is encrypted: decrypt {path} with 'openssl pkey'")
    if key.kind == "OPENSSH PRIVATE KEY":
        raise TlsError(f"tls: {path} is in OpenSSH's format: convert it with 'ssh-keygen -p -m PKCS8'")
    return key.encode()


def described(data: bytes, path: str) -> str:
    """Return the path and what the file has, for the error about a block that it lacks."""
    kinds = dict.fromkeys(block.kind for block in blocks_in(data, path))
    if kinds:
        return f"{path}: the file has only {', '.join(kinds)}"
    if not data.strip():
        return f"{path}: the file is empty, or is a pipe, which cannot be read again for each connection"
    if starts_as_der(data):
        return (
            f"{path}: the file is DER or PKCS #12: convert it to PEM with 'openssl x509', 'openssl pkey' or"
            " 'openssl pkcs12 -nodes'"
        )
    return f"{path}: {unreadable_form(data) or 'no line starts with -----BEGIN'}"


def starts_as_der(data: bytes) -> bool:
    return _DER_START.match(data) is not None


def _joined(blocks: Iterable[Block]) -> bytes:
    return b"".join(block.encode() for block in blocks)


def _skipped(blocks: Iterable[Block]) -> str:
    return f"after skipping PEM blocks of the following types: [{' '.join(block.kind for block in blocks)}]"
