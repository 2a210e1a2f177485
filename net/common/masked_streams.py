"""Keep a secret that was given as an argument out of everything that a command prints.

Any argument may be one, and any message, log line or traceback may quote it. So the standard streams mask it.
They stay as they are unless an argument looks like a secret, and other hexadecimal text is never masked.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, TextIO

from .user_input import SECRET_IN_BASE64

#: Also matches an incomplete one.
_SECRET: Final = re.compile(f"[0-9a-fA-F]{{48,}}|{SECRET_IN_BASE64}")
#: A message may shorten or wrap a secret, or change its case, so it is recognized by any one of its pieces.
_PIECE: Final = re.compile(r"[a-z0-9]{12}")
#: Without the letter of a preceding escape sequence, so that JSON stays valid. No secret starts with one.
_WORD: Final = re.compile(r"(?!(?<=\\)[nrt])[A-Za-z0-9]{12,}")
_FLAG_NAME: Final = re.compile(r"^--?[\w-]+=")


class _MaskedStream:
    """A text stream that writes ``***`` in place of each word with a piece of a secret."""

    def __init__(self, stream: TextIO, pieces: frozenset[str]) -> None:
        self.stream = stream
        self._pieces = pieces

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)

    def write(self, text: str) -> int:
        self.stream.write(self.mask(text))
        return len(text)

    def mask(self, text: str) -> str:
        return _WORD.sub(self._mask_word, text)

    def _mask_word(self, match: re.Match[str]) -> str:
        word = match[0].lower()
        return "***" if any(piece in word for piece in self._pieces) else match[0]


def mask_streams(arguments: Iterable[str], environment: Mapping[str, str]) -> None:
    """Make ``sys.stdout`` and ``sys.stderr`` mask the secrets in the arguments and in flags' variables."""
    variables = [value for name, value in environment.items() if name.startswith("ETCD")]
    secrets = [secret for value in (*arguments, *variables) for secret in _secrets_in(value)]
    pieces = frozenset(piece for secret in secrets for piece in _PIECE.findall(secret.lower()))
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if pieces and stream is not None:
            setattr(sys, name, _MaskedStream(stream, pieces))


def _secrets_in(argument: str) -> Iterator[str]:
    value = _FLAG_NAME.sub("", argument)
    for match in _SECRET.finditer(value):
        # Docker names a volume after a hash. In a suggested command, ``***`` would match all volumes.
        is_parent = value[match.end() :].startswith(("/", os.sep)) and os.path.isdir(value[: match.end()])
        if not is_parent:
            yield match[0]


def unmask_stdout() -> None:
    """Let a command print stored data unchanged. A key or a value may be a hash."""
    if isinstance(sys.stdout, _MaskedStream):
        sys.stdout = sys.stdout.stream


def masked_for(stream: object, text: str) -> str:
    """Return ``text`` as a standard stream would write it, for a writer that bypasses that stream."""
    return stream.mask(text) if isinstance(stream, _MaskedStream) else text
