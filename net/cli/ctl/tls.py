"""Build client TLS contexts from local files, or from the secret."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Final

from tercet.net.common.cache import new_cache
from tercet.net.tls.context import ClientCredentials
from tercet.net.tls.secret import Secret, find_secret
from tercet.net.tls.settings import ClientTls, TlsError

from .errors import BAD_ARGS, Failure

_CACHED: Final = new_cache()


class _Disk:
    def read(self, path: str, /) -> bytes:
        with open(path, "rb") as file:
            return file.read()


class _LocalWorld:
    """The minimal world that credentials need: a disk to read files from."""

    disk = _Disk()


def tls_context(tls: ClientTls, protocols: tuple[str, ...] = ()) -> ssl.SSLContext:
    """Return a client context. Raises ``OSError`` or ``TlsError`` for unusable certificates."""
    return ClientCredentials(_LocalWorld(), tls, protocols=protocols, cached=_CACHED).context()


def read_secret(environment: Mapping[str, str]) -> Secret | None:
    """Return the secret of the environment, or None. Raises ``Failure`` if it is invalid."""
    try:
        return find_secret(environment)
    except TlsError as problem:
        raise Failure(BAD_ARGS, str(problem)) from None


def secret_tls(environment: Mapping[str, str], *, logs_in: bool) -> ClientTls | None:
    """Return a client's settings from ``read_secret``. Unless it ``logs_in``, it is the user ``root``."""
    secret = read_secret(environment)
    return None if secret is None else secret.client_tls("" if logs_in else "root")


def _is_no_pem(path: str) -> bool:
    try:
        return b"-----BEGIN" not in _Disk().read(path)
    except OSError:
        return False


def check_tls(tls: ClientTls) -> None:
    """Raise ``Failure`` if the certificates cannot be loaded."""
    try:
        tls_context(tls)
    except (OSError, TlsError) as error:
        if isinstance(error, TlsError) and tls.ca_file and _is_no_pem(tls.ca_file):
            # As in Go, this trusts no CA, so every handshake fails later.
            return check_tls(tls._replace(ca_file=""))
        raise Failure(BAD_ARGS, getattr(error, "strerror", None) or str(error)) from None
