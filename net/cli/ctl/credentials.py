"""The TLS and login flags of ``tercetctl``, for commands of ``tercet`` that connect in the same way."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import click

from ...config.goflags.parser import Flag, Parsed, Value, flag_value
from .context import Context
from .definitions.etcdctl import ETCDCTL
from .errors import Failure

if TYPE_CHECKING:
    from tercet.net.tls.settings import ClientTls

Function = TypeVar("Function", bound=Callable[..., Any])
#: The parsed values of the flags that a command line has, by the flag's name without dashes in front.
GivenFlags = dict[str, Value]

_NAMES: Final = (
    "cacert", "cert", "key", "insecure-transport", "insecure-skip-tls-verify", "user", "password",
    "auth-jwt-token",
)  # fmt: skip
_FLAGS: Final = {flag.name: flag for flag in ETCDCTL.flags}


class Credentials(NamedTuple):
    """The TLS settings and the login of a client. See ``Settings`` for the fields."""

    tls: ClientTls | None
    login: tuple[str, str] | None
    token: str


def _variable(name: str) -> str:
    return f"{ETCDCTL.prefix}_{name.upper().replace('-', '_')}"


def credential_options(function: Function) -> Function:
    """Add the flags to a click command, which receives them as ``credential_flags: GivenFlags``."""
    for name in reversed(_NAMES):
        function = _option(_FLAGS[name])(function)
    return function


def _option(flag: Flag) -> Callable[[Function], Function]:
    """Return a click decorator for one flag. It parses values as ``tercetctl`` does."""

    def collect(context: click.Context, _: click.Parameter, text: str | None) -> None:
        given = context.params.setdefault("credential_flags", {})
        if text is None:  # the flag is not given
            return
        try:
            given[flag.name] = flag_value(flag, text)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    # As in Go, a boolean flag without a value is true.
    form: dict[str, Any] = {}
    if flag.kind == "bool":
        form = {"is_flag": False, "flag_value": "true", "metavar": "[true|false]"}
    text = f"{flag.text[0].upper()}{flag.text[1:]}. Variable: {_variable(flag.name)}."
    return click.option(f"--{flag.name}", expose_value=False, callback=collect, help=text, **form)


def read_credentials(given: GivenFlags, environment: Mapping[str, str]) -> Credentials:
    """Return the credentials that ``tercetctl`` would use. Prompt for the password of a user without one.

    Other variables, such as ``ETCDCTL_ENDPOINTS``, are ignored.

    Raises:
        click.UsageError: A certificate is unusable, or both a flag and its variable are set.
    """
    variables = {
        variable: environment[variable] for variable in map(_variable, _NAMES) if variable in environment
    }
    for name in given:
        if _variable(name) in variables:
            raise click.UsageError(f"both --{name} and {_variable(name)} are set; remove either")
    try:
        context = Context(ETCDCTL, (ETCDCTL.root,), Parsed(given, arguments=[]), variables)
        settings = context.settings()
    except Failure as failure:
        raise click.UsageError(f"{failure.text}; check --cacert, --cert and --key") from None
    return Credentials(settings.tls, settings.login, settings.token)
