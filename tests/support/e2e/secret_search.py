"""Search the files and the process lists of a ``Network`` for secrets, and for the keys of their CAs."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tercet.net.tls.secret import Secret

from .namespaces import Network

_EMPTY_BLOCK = bytes(1 << 16)


def authority_key(secret: str) -> bytes:
    """Return the private key of a secret's CA, as PEM."""
    [authority] = Secret((bytes.fromhex(secret),)).authorities()
    return authority.pair.key


def _encodings(value: bytes) -> Iterator[bytes]:
    """Yield the forms of each half of 32 bytes, so that a shortened or wrapped copy is found too."""
    for half in (value[:16], value[16:]):
        for form in (half, half.hex().encode(), half.hex().upper().encode()):
            yield form
            # Base64, as in PEM and in the gateway's JSON, has one form for each alignment.
            yield from (base64.b64encode(form[start : start + 12]) for start in range(3))


def _patterns(secret: str) -> dict[bytes, str]:
    key = serialization.load_pem_private_key(authority_key(secret), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    scalar = key.private_numbers().private_value
    key_forms = (*_encodings(scalar.to_bytes(32)), str(scalar).encode())
    return dict.fromkeys(_encodings(bytes.fromhex(secret)), "a secret") | dict.fromkeys(key_forms, "a CA key")


def find_leaks(network: Network, *secrets: str) -> list[str]:
    """Return what is where. The files of the hosts include the output of all their programs."""
    patterns = {pattern: what for secret in secrets for pattern, what in _patterns(secret).items()}
    return sorted({
        f"{what} in {place}"
        for place, content in _contents(network)
        for pattern, what in patterns.items()
        if pattern in content
    })  # fmt: skip


def _contents(network: Network) -> Iterator[tuple[str, bytes]]:
    network.record_command_lines()
    yield "the process list", b"\n".join(network.command_lines)
    for path in filter(Path.is_file, network.directory.rglob("*")):
        # A running member may have renamed or deleted it.
        with suppress(FileNotFoundError), path.open("rb") as file:
            # Most of a WAL segment is preallocated. A pattern may start or end with zeros, so keep some.
            blocks = iter(partial(file.read, len(_EMPTY_BLOCK)), b"")
            content = b"".join(bytes(16) if block == _EMPTY_BLOCK else block for block in blocks)
            yield str(path.relative_to(network.directory)), content
