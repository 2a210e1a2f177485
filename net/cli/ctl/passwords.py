"""The passwords of ``tercetctl``. Input that etcdctl would cut short or take as empty is a ``Failure``."""

from __future__ import annotations

from typing import Final

from ..password_prompt import (
    UnusablePassword,
    ask,
    has_more_lines,
    is_terminal,
    is_utf_8,
    password_in,
    read_line,
)
from .errors import BAD_ARGS, Failure
from .output import write

_ONE_LINE: Final = "write it to standard input as one line of UTF-8 text"
_NO_PASSWORD: Final = "for a user who has only a certificate, use 'user add --no-password'"


def prompt_password(prompt: str, remedy: str = f"pass NAME:PASSWORD as the user, or {_ONE_LINE}") -> str:
    """Prompt for a password. If it is empty or unusable, fail with ``remedy``."""
    password = _prompt(prompt, remedy)
    if not password:
        raise Failure(BAD_ARGS, f"the password is empty: {remedy}")
    return password


def prompt_new_password(prompt: str) -> str:
    """Prompt once for a new password. Fails if it is empty or unusable."""
    return prompt_password(prompt, _ONE_LINE)


def _prompt(prompt: str, remedy: str) -> str:
    try:
        return ask(lambda: write(prompt))
    except UnusablePassword as problem:
        raise Failure(BAD_ARGS, f"the password {problem}: {remedy}") from None
    finally:
        write("\n")


def new_password(user: str) -> str:
    """Prompt twice for a new password. Fails if it is empty or unusable, or the two entries differ."""
    first = _prompt(f"Password of {user}: ", _ONE_LINE)
    if not first:
        raise Failure(BAD_ARGS, f"the password is empty: {_ONE_LINE}; {_NO_PASSWORD}")
    second = _prompt(f"Type password of {user} again for confirmation: ", _ONE_LINE)
    if not second and not is_terminal():
        raise Failure(
            BAD_ARGS, "the confirmation is missing: pipe the password twice, or pass --interactive=false"
        )
    if second != first:
        raise Failure(BAD_ARGS, "given passwords are different")
    return first


def piped_password() -> str:
    """Read a new password for ``--interactive=false``. Fails unless the line is exactly one word."""
    try:
        password = password_in(read_line())
    except UnusablePassword as problem:
        raise Failure(BAD_ARGS, f"the password {problem}: {_ONE_LINE}") from None
    if not password:
        raise Failure(BAD_ARGS, f"the password is empty: {_ONE_LINE}; {_NO_PASSWORD}")
    if password.split() != [password]:
        raise Failure(
            BAD_ARGS,
            "the password has spaces or tabs, and --interactive=false takes only one word:"
            " omit --interactive=false and enter it twice, or use 'user add --new-user-password'",
        )
    return password


def check_password_argument(password: str, alternative: str = _NO_PASSWORD) -> None:
    """Fail if a new password from the command line is empty or cannot be sent."""
    if not password:
        raise Failure(BAD_ARGS, f"the password is empty: put it after the colon; {alternative}")
    if not is_utf_8(password):
        raise Failure(BAD_ARGS, "the password is not UTF-8 text: convert it to UTF-8")


def check_end_of_input() -> None:
    """Fail if a pipe has further lines, which could be the rest of a new password."""
    if has_more_lines():
        raise Failure(
            BAD_ARGS, "standard input has more lines than passwords: pass each password as one line"
        )
