"""Parse a member's command line: etcd's flags, ``ETCD_*`` variables and ``--config-file``.

Precedence follows etcd: a configuration file overrides everything else, and setting both a flag and its
variable is an error. Errors keep etcd's wording because startup scripts and tests match on it. The flags are
defined in ``flag_table``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tercet.net.config import MemberConfig

from .flag_table import FLAGS, TABLE, Effect, suggestion
from .flag_values import parser_flag, read_value
from .goflags.parser import Dialect, FlagError, UndefinedFlag, Value, by_name, parse_flags
from .resolve import resolve

__all__ = ["FlagError", "Startup", "UsageError", "help_text", "parse", "settings_of", "usage_text"]


class UsageError(FlagError):
    """The command line is malformed. The caller prints the usage and exits with status 2."""


@dataclass(frozen=True, slots=True)
class Startup:
    """The parsed command line: run ``config``, or only print the version or the help."""

    show: str = ""  # "", "version" or "help"
    config: MemberConfig = field(default_factory=MemberConfig)
    warnings: tuple[str, ...] = ()
    machines: tuple[str, ...] = ()  # user state machines; see ``net.startup.state_machine_loader``


def parse(arguments: Sequence[str], environment: Mapping[str, str], default_host: str = "") -> Startup:
    """Parse and validate a member's command line.

    Args:
        arguments: The arguments without the program name.
        environment: Only ``ETCD_*`` variables are read.
        default_host: This host's externally reachable address, or "" if unknown.

    Raises:
        UsageError: The command line is malformed.
        FlagError: A value, a file or a combination of flags is invalid.
    """
    given = _read_arguments(arguments)
    if given.get("help") or given.get("h"):
        return Startup("help")
    if given.get("version"):
        reported = str(given.get("reported-version", MemberConfig().reported_version))
        return Startup("version", MemberConfig(reported_version=reported))
    warnings: list[str] = []
    given, path = _merge(given, environment, warnings)
    startup = _startup(given, warnings, default_host)
    config = startup.config
    not_yet = not path and given.get("v2-deprecation") == "not-yet"
    if not_yet and config.behavior.v2_deprecated and not config.enable_v2:
        raise FlagError(
            'invalid value "not-yet" for flag -v2-deprecation: invalid value "not-yet" since etcd 3.6;'
            " remove the flag, or add --enable-v2"
        )
    return startup


def _merge(
    flags: Mapping[str, Value], environment: Mapping[str, str], warnings: list[str]
) -> tuple[dict[str, Value], str]:
    """Return the settings that take effect, and the path of their configuration file or ""."""
    path = str(flags.get("config-file") or environment.get("ETCD_CONFIG_FILE", ""))
    if not path:
        return {**flags, **_read_environment(flags, environment, warnings)}, ""
    from .config_file import read_config_file  # most members never need the YAML parser

    # Unlike the command line, a file may set listen-client-urls alone.
    return {"advertise-client-urls": (), **read_config_file(path, warnings)}, path


def settings_of(
    arguments: Sequence[str], environment: Mapping[str, str]
) -> tuple[dict[str, str], str, list[str]]:
    """Return a member's settings from all sources, for a command line that starts it with other ones.

    Returns:
        The text of each flag by name, the path of the configuration file or "", and the names of the
        variables that would override these flags or conflict with them.

    Raises:
        FlagError: The settings are invalid.
    """
    given, path = _merge(_read_arguments(arguments), environment, [])
    variables = [name for name in map(_variable, FLAGS) if environment.get(name)]
    return {name: _flag_text(value) for name, value in given.items()}, path, variables


def _flag_text(value: Value) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return f"{round(value * 1e9)}ns"
    return ",".join(value) if isinstance(value, tuple) else str(value)


def _startup(given: Mapping[str, Value], warnings: list[str], default_host: str) -> Startup:
    try:
        config = resolve(given, warnings, default_host)
    except FlagError as problem:
        raise FlagError(_with_flag(str(problem), given)) from None
    machines = given.get("machine", ())
    assert isinstance(machines, tuple)
    return Startup("", config, tuple(dict.fromkeys(warnings)), machines)


#: Prefixes of etcd errors that mention a value but not its flag.
_VALUE_ERROR_PREFIXES: Final = ("unknown", "unexpected", "expected", "error parsing")


def _with_flag(problem: str, given: Mapping[str, Value]) -> str:
    """Append the offending flag to an etcd error that mentions only the value."""
    if "--" in problem or not problem.startswith(_VALUE_ERROR_PREFIXES):
        return problem
    for name, value in given.items():
        for one in value if isinstance(value, tuple) else (value,):
            if isinstance(one, str) and one and re.search(rf'["( ]{re.escape(one)}\b', problem):
                return f"{problem} (--{name}={one})"
    return problem


def _read_arguments(arguments: Sequence[str]) -> dict[str, Value]:
    """Return the flags that the arguments set. A member takes no positional arguments."""
    try:
        parsed = parse_flags(by_name(map(parser_flag, TABLE)), arguments, Dialect.STDFLAG)
    except UndefinedFlag as problem:
        raise UsageError(f"{problem}{suggestion(problem.name)}") from None
    except FlagError as problem:
        raise UsageError(str(problem)) from None
    if parsed.arguments:
        raise FlagError(f"'{parsed.arguments[0]}' is not a valid flag")
    return {"help": True} if parsed.help else parsed.given


def _variable(name: str) -> str:
    return "ETCD_" + name.upper().replace("-", "_")


def _read_environment(
    given: Mapping[str, Value], environment: Mapping[str, str], warnings: list[str]
) -> dict[str, Value]:
    known = {_variable(flag.name): flag for flag in TABLE if flag.name not in ("h", "help", "version")}
    found: dict[str, Value] = {}
    for variable in sorted(environment):
        text = environment[variable]
        if not variable.startswith("ETCD_") or not text:
            continue
        flag = known.get(variable)
        if flag is None:
            warnings.append(f"unrecognized environment variable {variable}")  # its value may be a secret
            continue
        if flag.name in given:
            raise FlagError(
                f'conflicting environment variable "{variable}" is shadowed by corresponding'
                " command-line flag (either unset environment variable or disable flag)"
            )
        try:
            found[flag.name] = read_value(flag, text)
        except ValueError as problem:
            raise FlagError(f'invalid value "{text}" for {variable}: {problem}') from None
    return found


_MEMBER_USAGE: Final = """\
Usage:

  tercet [flags]              run one member; accepts etcd's flags
  tercet --config-file FILE   run one member from a YAML file; ignores other flags and variables
"""
_USAGE: Final = f"""\
{_MEMBER_USAGE}\
  tercet cluster              run a local 3-member cluster; start here
  tercet --version            print the version

Read and write keys with tercetctl or any etcd client. Each command has its own --help.

Operate a cluster:
  tercet top                  monitor the leader, replication lag and fault tolerance
  tercet certs                generate TLS certificates for members and clients
  tercet dns                  serve the service registry over DNS (see tercetctl register --help)
  tercet gateway start        run a TCP proxy to the reachable members
  tercet grpc-proxy start     run a gRPC proxy, optionally with a key namespace
  tercet openapi              print the OpenAPI description of the JSON gateway

Test your own system:
  tercet campaign run         run a workload under faults, check it and shrink failures
  tercet check FILE           check a recorded history for linearizability

Learn Raft:
  tercet lesson play          play interactive Raft lessons
  tercet lab new              implement Raft yourself and test it under faults
  tercet trace play FILE      replay and branch a recorded run in the browser

Develop Tercet:
  tercet sim run --seed 7     simulate a cluster with faults (sim explore: the core only)
  tercet bench                benchmark against etcd
  tercet fuzz                 fuzz the client and peer ports
  tercet fuzz-cost            search for requests that stall a member

The flags of a member follow. Write each as -f v, -f=v, --f v or --f=v, or set the variable ETCD_F."""


def usage_text() -> str:
    """Return the usage shown after an error; it is short so that the error stays visible."""
    return f"{_MEMBER_USAGE}\n'tercet --help' lists all flags and commands.\n"


def help_text() -> str:
    """Return the text of ``tercet --help``."""
    lines = [_USAGE]
    for group in dict.fromkeys(flag.group for flag in TABLE if flag.group):
        lines.append(f"\n{group}:")
        for flag in TABLE:
            if flag.group == group:
                note = " (no effect)" if flag.effect is Effect.WARNED else ""
                lines.append(f"  --{flag.name} '{flag.default}'\n    {flag.help}{note}")
    return "\n".join(lines) + "\n"
