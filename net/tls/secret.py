"""A cluster's secret: every holder derives the same CA from it, and issues its own certificate in memory.

Ordinary mutual TLS does the rest, with the two issuers of ``net.tls.directory``: the peer port trusts only
the intermediate CA, so an exported client certificate cannot join. A holder can issue any certificate at any
time, so names and dates would protect nothing. All members share one name, and nothing expires.

No message quotes a secret, or a text that was meant to be one.

Source: the CA's key is derived as in FIPS 186-5, A.2.1, with HMAC-SHA-512 as the source of its bits.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from ..common.secret_variables import SECRET, SECRET_FILE
from ..common.user_files import UnusableFile, open_text
from ..common.user_input import SECRET_IN_BASE64, displayable
from .memory_files import MemoryFiles
from .settings import ClientTls, TlsError, TlsSettings

if TYPE_CHECKING:
    from .authority import Authority

#: The argument ``secret`` of the public API. None: that of the environment, if any. False: no secret.
SecretArgument: TypeAlias = str | Literal[False] | None

SECRET_BYTES: Final = 32
#: A rotation needs two.
SECRETS_MAX: Final = 8
#: In every member's certificate, and in no client's. Dialers verify it instead of the address.
MEMBER_NAME: Final = "member.tercet.invalid"
#: The common name of the CA of every secret.
AUTHORITY_NAME: Final = "tercet secret"

_FILE_BYTES_MAX: Final = 4096
_NAME_BYTES_MAX: Final = 64  # of a common name
_KEY_LABEL: Final = b"tercet 1 ca"  # with another label, builds could not connect to each other
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_VALID_FROM: Final = 0  # a host without a battery starts in 1970
_VALID_DAYS: Final = 2_900_000  # until the year 9909
_HEXADECIMAL: Final = re.compile(r"[0-9a-fA-F]+")
#: A secret of Tercet in base64, or 32 random bytes from another tool.
_BASE64: Final = re.compile(rf"{SECRET_IN_BASE64}|^[A-Za-z0-9+/]{{43}}=")
#: In a path's last part, also an incomplete secret.
_RESEMBLES_SECRET: Final = re.compile(r"[0-9a-fA-F]{16}[^/]*\Z")
_DECODE: Final = "looks like base64. If it is from kubectl, decode it with 'base64 -d'"
_REMEDY: Final = (
    "Use the output of 'tercet secret'. A passphrase will not do: anyone who reaches a port could test "
    "guesses offline"
)
# The names of the files in memory.
_ROOTS: Final = "secret:ca.crt"
_MEMBER_ISSUERS: Final = "secret:members.crt"
_CERTIFICATE: Final = "secret:own.crt"
_KEY: Final = "secret:own.key"


@dataclass(frozen=True, slots=True)
class Secret:
    """One or more secrets. The first signs, and all are trusted."""

    keys: tuple[bytes, ...] = field(repr=False)

    def authorities(self) -> list[Authority]:
        """Return the CA of each secret, in order."""
        from .authority import Authority  # lazy: slow to import

        return [Authority.create(AUTHORITY_NAME, _VALID_FROM, _VALID_DAYS, _scalar(key)) for key in self.keys]

    def client_tls(self, user: str = "root") -> ClientTls:
        """Return the settings of a client whose certificate names ``user``; "": it names nobody."""
        if len(user.encode()) > _NAME_BYTES_MAX:
            raise TlsError(f"the user {user!r} needs a password: a certificate holds {_NAME_BYTES_MAX} bytes")
        return ClientTls(
            _ROOTS, _CERTIFICATE, _KEY, MEMBER_NAME, files=self._files(user, hosts=()), from_secret=True
        )

    def member_tls(
        self, client: TlsSettings, peer: TlsSettings, hosts: Iterable[str]
    ) -> tuple[TlsSettings, TlsSettings]:
        """Return the settings of the client port and the peer port, with a member's certificate.

        That also names ``hosts``, for clients with an exported certificate, which verify the address.
        """
        files = self._files("member", (MEMBER_NAME, *hosts))

        def secured(port: TlsSettings, trusted: str) -> TlsSettings:
            return port._replace(
                cert_file=_CERTIFICATE, key_file=_KEY, trusted_ca_file=trusted, client_cert_auth=True,
                skip_san_check=True, server_name=MEMBER_NAME, files=files, from_secret=True,
            )  # fmt: skip

        return secured(client, _ROOTS), secured(peer, _MEMBER_ISSUERS)

    def _files(self, name: str, hosts: tuple[str, ...]) -> MemoryFiles:
        """Issue a certificate: a member's, or without ``hosts`` a client's."""
        authorities = self.authorities()
        own = authorities[0].sign(name, hosts, _VALID_FROM, _VALID_DAYS)
        files = {
            _CERTIFICATE: own.certificate,
            _KEY: own.key,
            _ROOTS: b"".join(authority.pair.certificate for authority in authorities),
        }
        if hosts:
            issuers = [authority.member_issuer(_VALID_FROM, _VALID_DAYS) for authority in authorities]
            files[_MEMBER_ISSUERS] = b"".join(issuers)
        return MemoryFiles(tuple(files.items()))


def certificate_user(user: str, password: str) -> str:
    """Return as whom a holder of the secret acts without a token, given its arguments; "": as nobody."""
    # If authentication is enabled after a client has tried to log in, that client must not become root.
    return "" if password else user or "root"


def _scalar(key: bytes) -> int:
    """Return the CA's private key. The 512 bits make the bias of the reduction negligible."""
    return int.from_bytes(hmac.digest(key, _KEY_LABEL, "sha512")) % (_P256_ORDER - 1) + 1


def find_secret(environment: Mapping[str, str], given: SecretArgument = None) -> Secret | None:
    """Return the secret of the argument, or else that of the environment; None if there is none.

    Raises:
        TlsError: The secret is malformed or unreadable, or both variables are set.
        TypeError: ``given`` has another type.
    """
    if given is False:
        return None
    if isinstance(given, str):
        return _parse(given, "secret=")
    if given is not None:
        raise TypeError(f"secret must be a str, None or False, got a value of type {type(given).__name__}")
    if SECRET in environment and SECRET_FILE in environment:
        raise TlsError(f"both {SECRET} and {SECRET_FILE} are set: unset one of them")
    if SECRET in environment:
        return _parse(environment[SECRET], SECRET)
    if SECRET_FILE in environment:
        return _read(environment[SECRET_FILE])
    return None


def _read(path: str) -> Secret:
    """Return the secret in a file. Raises ``TlsError``."""
    if not path:
        raise TlsError(f"{SECRET_FILE} is empty: set it to the path of the secret, or unset it")
    is_base64 = bool(_BASE64.search(path))
    may_be_secret = is_base64 or bool(_RESEMBLES_SECRET.search(path))
    source = f"the file {'***' if may_be_secret else displayable(path)} ({SECRET_FILE})"
    # Errors are raised outside the ``except`` block, because their context would hold the path or the bytes.
    try:
        with open_text(path) as file:
            text = file.read(_FILE_BYTES_MAX + 1)
    except UnusableFile as problem:
        error = f"cannot read {source}: {problem}"
    except OSError as problem:
        error = f"cannot read {source}: {problem.strerror}"
        if may_be_secret:
            error += f". {SECRET_FILE} must be a path; for the secret itself, set {SECRET}"
        if is_base64:
            error += f". The value {_DECODE}"
    else:
        if len(text) <= _FILE_BYTES_MAX:
            return _parse(text, source)
        error = f"{source} is longer than {_FILE_BYTES_MAX} bytes. {_REMEDY}"
    raise TlsError(error)


def _parse(text: str, source: str) -> Secret:
    """Parse secrets that are separated by commas or white space. Raises ``TlsError``."""
    # A program that reads a file saved on Windows passes its byte order mark along.
    words = text.removeprefix("\ufeff").replace(",", " ").split()
    if not words:
        # Taken for no secret, the output of a failed command would turn TLS off.
        raise TlsError(f"{source} is empty: set it to the output of 'tercet secret', or omit it")
    for position, word in enumerate(words, 1):
        subject = source if len(words) == 1 else f"entry {position} of {source}"
        needs = f"{subject} must have {2 * SECRET_BYTES} hexadecimal digits"
        if word.startswith(("'", '"')):
            raise TlsError(f"{needs}, but starts with a quotation mark: remove the quotes")
        if _BASE64.match(word):
            raise TlsError(f"{needs}, but {_DECODE}. Otherwise, use the output of 'tercet secret'")
        if "/" in word and source == SECRET:
            raise TlsError(f"{needs}, but has a slash. For a path, set {SECRET_FILE}")
        if word == "export" or word.startswith(f"{SECRET}="):
            raise TlsError(f"{source} must have only the secret, but assigns it to a variable")
        if not _HEXADECIMAL.fullmatch(word):
            raise TlsError(f"{needs}, but has other characters. {_REMEDY}")
        if len(word) != 2 * SECRET_BYTES:
            raise TlsError(f"{needs}, but has {len(word)}: copy the whole output of 'tercet secret'")
    if len(words) > SECRETS_MAX:
        raise TlsError(f"{source} lists {len(words)} secrets, but at most {SECRETS_MAX} are allowed")
    return Secret(tuple(dict.fromkeys(map(bytes.fromhex, words))))
