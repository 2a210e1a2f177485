"""Click options with the value syntax of pflag, the library behind the flags of etcd's proxies."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import click

from ..common.user_input import split_addresses, split_list
from ..config.goflags.go_format import parse_bool, parse_duration, parse_int


class ProxyCommand(click.Command):
    """A command whose boolean flags also accept ``--flag=true`` and ``--flag=false``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reduce each boolean flag to its last value, as ``--flag`` or nothing, before click parses it."""
        flags = {
            option.opts[0] for option in self.params if isinstance(option, click.Option) and option.is_flag
        }
        rest: list[str] = []
        enabled: dict[str, bool] = {}
        for argument in args:
            name, equals, value = argument.partition("=")
            if name not in flags:
                rest.append(argument)
                continue
            try:
                enabled[name] = not equals or parse_bool(value)
            except ValueError as problem:
                raise click.BadParameter(str(problem), ctx, param_hint=name) from None
        return super().parse_args(ctx, [*(name for name, is_enabled in enabled.items() if is_enabled), *rest])


def _option(name: str, default: Any, help_text: str, **settings: Any) -> click.Option:
    return click.Option(
        [f"--{name}"], default=default, show_default=bool(default), help=help_text, **settings
    )


def _parsed(
    parse: Callable[[str], object], metavar: str, name: str, default: str, help_text: str
) -> click.Option:
    return _option(name, default, help_text, type=parse, metavar=metavar)


#: Each takes the flag's name, its default in command-line syntax and its help text.
text = partial(_parsed, str, "TEXT")
number = partial(_parsed, lambda value: parse_int(value, 0), "INTEGER")
duration = partial(_parsed, parse_duration, "DURATION")  # the value is in seconds


def list_callback(
    _context: click.Context, option: click.Parameter, texts: tuple[str, ...]
) -> tuple[str, ...]:
    """Return the items of a click option that may be both repeated and comma-separated."""
    try:
        return split_addresses(*texts) if option.name == "endpoints" else split_list(*texts)
    except ValueError as problem:
        raise click.BadParameter(str(problem)) from None


def texts(name: str, default: str, help_text: str) -> click.Option:
    """Define a comma-separated list that may be repeated. Its value is a tuple."""

    return _option(name, (default,) if default else (), help_text, multiple=True, callback=list_callback)


def flag(name: str, help_text: str) -> click.Option:
    """Define a boolean flag that is false by default."""
    return _option(name, False, help_text, is_flag=True)
