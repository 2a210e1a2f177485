"""Read a password from standard input, for ``tercetctl`` and the ``tercet`` commands.

A password is one line of UTF-8 text, without its line ending and any byte order mark. No message shows it.
"""

from __future__ import annotations

import sys
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from tercet.net.common import portable

_LINE_BYTES_MAX: Final = 4096  # as on a terminal
#: How long an open pipe must be silent to count as ended. Fixed: it waits for a local program, not a member.
_SILENCE_SECONDS: Final = 0.2


class UnusablePassword(ValueError):
    """The input is not a password. The message completes the sentence "The password ..."."""


def is_terminal() -> bool:
    """Return whether standard input is a terminal."""
    return sys.stdin is not None and sys.stdin.isatty()


def read_line() -> str:
    """Return the next line with its ending, or "" if standard input has ended or is closed.

    It reads nothing ahead, so that ``has_more_lines`` sees the rest. Raises ``UnusablePassword`` if the line
    is too long.
    """
    line = b""
    while not line.endswith(b"\n") and (byte := _read_unbuffered(1)):
        line += byte
        if len(line) > _LINE_BYTES_MAX:
            raise UnusablePassword(f"is longer than {_LINE_BYTES_MAX} bytes")
    return line.decode("utf-8", "surrogateescape")


def has_more_lines() -> bool:
    """Consume the rest of a piped standard input, and return whether it has more than white space."""
    if sys.stdin is None or is_terminal():
        return False
    while portable.wait_for_input(sys.stdin, _SILENCE_SECONDS):
        chunk = _read_unbuffered(_LINE_BYTES_MAX)
        if not chunk:
            break
        if chunk.strip():
            return True
    return False


def _read_unbuffered(size: int) -> bytes:
    data = b""
    if sys.stdin is not None:  # None if the process was started with a closed standard input
        with suppress(OSError):  # nohup makes it unreadable
            data = sys.stdin.buffer.read1(size)  # type: ignore[union-attr]
    return data


def is_utf_8(text: str) -> bool:
    """Return whether an argument or a line was decoded without surrogate escapes."""
    return all(unicodedata.category(character) != "Cs" for character in text)


def password_in(line: str) -> str:
    """Return the password in a line of standard input, which may be empty. Raises ``UnusablePassword``."""
    password = line.removeprefix("\ufeff").rstrip("\r\n")
    if not is_utf_8(password):
        raise UnusablePassword("is not UTF-8 text")
    if any(unicodedata.category(character) == "Cc" for character in password.replace("\t", "")):
        raise UnusablePassword("has control characters")
    if password != password.strip() and not is_terminal():
        raise UnusablePassword("begins or ends with spaces or tabs")
    return password


def ask(prompt: Callable[[], None]) -> str:
    """Show a prompt, and return the ``password_in`` the next line. A terminal does not echo it."""
    if sys.stdin is None:
        prompt()
        return ""
    return password_in(portable.read_hidden(prompt, read_line))


def read_password(user: str) -> str:
    """Prompt on standard error for the password of a login, in a ``tercet`` command.

    Raises:
        click.UsageError: The password is empty or unusable, or the input has ended or is closed.
    """
    import click  # tercetctl starts without it

    remedy = f"pass --user {user}:PASSWORD, or write it to standard input as one line of UTF-8 text"
    try:
        password = ask(lambda: click.echo("Password: ", nl=False, err=True))
    except UnusablePassword as problem:
        raise click.UsageError(f"the password of {user} {problem}: {remedy}") from None
    finally:
        click.echo(err=True)
    if not password:
        raise click.UsageError(f"the password of {user} is missing: {remedy}")
    return password
