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

from tercet.net.common.user_input import displayable
from tercet.net.config.member_config import MemberConfig
from tercet.net.tls.secret import Secret, SecretArgument, find_secret
from tercet.net.tls.settings import TlsError

from .flag_table import FLAGS, PASSWORD_FLAGS, PRINT_AND_EXIT, TABLE, Effect, Kind, suggestion
from .flag_values import parser_flag, read_value
from .goflags.go_format import quoted
from .goflags.parser import Dialect, FlagError, UndefinedFlag, Value, by_name, parse_flags
from .resolve import resolve


class UsageError(FlagError):
    """The command line is malformed. The caller prints the usage and exits with status 2."""


@dataclass(frozen=True, slots=True)
class Startup:
    """The parsed command line: run ``config``, or only print the version or the help."""

    show: str = ""  # "", "version", "help" or "flags"
    config: MemberConfig = field(default_factory=MemberConfig)
    warnings: tuple[str, ...] = ()
    machines: tuple[str, ...] = ()  # user state machines; see ``net.startup.state_machine_loader``
    given: frozenset[str] = frozenset()  # the names of the flags that are set explicitly


def parse(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    default_host: str = "",
    secret: SecretArgument = None,
) -> Startup:
    """Parse and validate a member's command line.

    Args:
        arguments: The arguments without the program name.
        environment: Only ``ETCD_*`` variables and those of the secret are read.
        default_host: This host's externally reachable address, or "" if unknown.
        secret: As for ``tercet.member``. It is no flag, so that no process list or message shows it.

    Raises:
        UsageError: The command line is malformed.
        FlagError: A value, a file or a combination of flags is invalid.
    """
    warnings: list[str] = []
    given = _read_arguments(arguments, warnings)
    if given.get("help") or given.get("h"):
        return Startup("help")
    if given.get("help-flags"):
        return Startup("flags")
    if given.get("version"):
        reported = str(given.get("reported-version", MemberConfig().reported_version))
        return Startup("version", MemberConfig(reported_version=reported))
    given, config_file = _merge(given, environment, warnings)
    is_proxy = given.get("proxy", "off") != "off"
    try:
        found = None if is_proxy else find_secret(environment, secret)
    except TlsError as problem:
        raise FlagError(str(problem)) from None
    startup = _startup(given, warnings, default_host, found)
    if not config_file:
        _check_v2_deprecation(given, startup.config)
    return startup


def _check_v2_deprecation(given: Mapping[str, Value], config: MemberConfig) -> None:
    """Reject ``--v2-deprecation=not-yet`` as etcd does since 3.6, unless the v2 API is enabled."""
    asks_for_not_yet = given.get("v2-deprecation") == "not-yet"
    if asks_for_not_yet and config.behavior.v2_deprecated and not config.enable_v2:
        raise FlagError(
            'invalid value "not-yet" for flag -v2-deprecation: invalid value "not-yet" since etcd 3.6;'
            " remove the flag, or add --enable-v2"
        )


def _merge(
    flags: Mapping[str, Value], environment: Mapping[str, str], warnings: list[str]
) -> tuple[dict[str, Value], str]:
    """Return the settings that take effect, and the path of their configuration file or ""."""
    path = str(flags.get("config-file") or environment.get("ETCD_CONFIG_FILE", ""))
    if not path:
        return {**flags, **_read_environment(flags, environment, warnings)}, ""
    from .config_file import read_config_file  # most members never need the YAML parser

    settings = read_config_file(path, warnings)
    if ignored := _overridden(flags, environment, {**settings, "config-file": path}):
        warnings.append(
            f"flags and variables are ignored, because {path} has all settings: {', '.join(ignored)}"
        )
    if settings.get("peers"):  # it implies the advertised URLs
        return settings, path
    # Unlike the command line, a file may set listen-client-urls without advertise-client-urls. The empty
    # value counts as given, and selects the default.
    return {"advertise-client-urls": (), **settings}, path


def _overridden(
    flags: Mapping[str, Value], environment: Mapping[str, str], settings: Mapping[str, Value]
) -> list[str]:
    """Return the flags and variables that a configuration file with these ``settings`` does not repeat."""
    names = [f"--{name}" for name, value in flags.items() if settings.get(name) != value]
    for name in FLAGS:
        text = environment.get(_variable(name))
        is_repeated = name in settings and _parsed_text(settings[name]) == text
        if text and not is_repeated and name not in PRINT_AND_EXIT:
            names.append(_variable(name))
    return names


def settings_of(
    arguments: Sequence[str], environment: Mapping[str, str]
) -> tuple[dict[str, str], str, list[str]]:
    """Return a member's settings from all sources, from which the caller builds a modified command line.

    Returns:
        The text of each flag by name, the path of the configuration file or "", and the names of the
        variables that would override these flags or conflict with them.

    Raises:
        FlagError: The settings are invalid.
    """
    given, path = _merge(_read_arguments(arguments, []), environment, [])
    variables = [name for name in map(_variable, FLAGS) if environment.get(name)]
    return {name: _parsed_text(value) for name, value in given.items()}, path, variables


def _parsed_text(value: Value) -> str:
    """Format a parsed value in command-line syntax."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return f"{round(value * 1e9)}ns"
    return ",".join(value) if isinstance(value, tuple) else str(value)


def _startup(
    given: Mapping[str, Value], warnings: list[str], default_host: str, secret: Secret | None
) -> Startup:
    """Resolve the settings into a configuration. Raises ``FlagError`` that names the offending flag."""
    try:
        config = resolve(given, warnings, default_host, secret)
    except FlagError as problem:
        raise FlagError(_with_flag(str(problem), given)) from None
    machines = given.get("machine", ())
    assert isinstance(machines, tuple)
    return Startup("", config, tuple(dict.fromkeys(map(displayable, warnings))), machines, frozenset(given))


#: Prefixes of etcd errors that mention a value but not its flag.
_VALUE_ERROR_PREFIXES: Final = ("unknown", "unexpected", "expected", "error parsing")


def _with_flag(problem: str, given: Mapping[str, Value]) -> str:
    """Append the offending flag to an etcd error that mentions only the value."""
    names_flag = "--" in problem
    if names_flag or not problem.startswith(_VALUE_ERROR_PREFIXES):
        return problem
    for name, value in given.items():
        items = value if isinstance(value, tuple) else (value,)
        for item in items:
            if isinstance(item, str) and item and _mentions(problem, displayable(item)):
                return f"{problem} (--{name}={item})"
    return problem


def _mentions(message: str, value: str) -> bool:
    """Return whether ``value`` follows a quote, a parenthesis or a space, and ends at a word boundary."""
    return re.search(rf'["( ]{re.escape(value)}\b', message) is not None


def _read_arguments(arguments: Sequence[str], warnings: list[str]) -> dict[str, Value]:
    """Return the flags that the arguments set. A member takes no positional arguments."""
    try:
        parsed = parse_flags(by_name(map(parser_flag, TABLE)), arguments, Dialect.STDFLAG)
    except UndefinedFlag as problem:
        raise UsageError(f"{problem}{suggestion(problem.name)}") from None
    except FlagError as problem:
        raise UsageError(str(problem)) from None
    if parsed.arguments:
        raise FlagError(_describe_positional(parsed.arguments[0], arguments[: -len(parsed.arguments)]))
    warnings += [f"--{name} is repeated, and only its last value is used" for name in parsed.replaced]
    return {"help": True} if parsed.help else parsed.given


def _describe_positional(word: str, before: Sequence[str]) -> str:
    """Return etcd's error for an argument that is no flag, with the likely cause."""
    if any(name in argument for argument in before[-2:] for name in PASSWORD_FLAGS):
        return "'***' is not a valid flag; put quotes around a password that has spaces"
    previous = before[-1] if before else ""
    flag = FLAGS.get(previous.lstrip("-")) if previous.startswith("-") else None
    if flag is not None and flag.kind is Kind.BOOL:
        return f"'{word}' is not a valid flag; write {previous}={word}"
    if previous.endswith(","):
        return f"'{word}' is not a valid flag; put quotes around a list that has spaces"
    return f"'{word}' is not a valid flag"


def _variable(name: str) -> str:
    return "ETCD_" + name.upper().replace("-", "_")


def _read_environment(
    given: Mapping[str, Value], environment: Mapping[str, str], warnings: list[str]
) -> dict[str, Value]:
    """Return the flags that ``ETCD_*`` variables set. Unknown variables add to ``warnings``.

    Raise ``FlagError`` if a value is invalid, or if its flag is also ``given`` on the command line.
    """
    flags_by_variable = {_variable(flag.name): flag for flag in TABLE if flag.name not in PRINT_AND_EXIT}
    values: dict[str, Value] = {}
    for variable in sorted(environment):
        text = environment[variable]
        if not variable.startswith("ETCD_") or not text:
            continue
        flag = flags_by_variable.get(variable)
        if flag is None:
            warnings.append(f"unrecognized environment variable {variable}")  # its value may be a secret
            continue
        if flag.name in given:
            raise FlagError(
                f'conflicting environment variable "{variable}" is shadowed by corresponding'
                " command-line flag (either unset environment variable or disable flag)"
            )
        try:
            values[flag.name] = read_value(flag, text)
        except ValueError as problem:
            raise FlagError(f"invalid value {quoted(text)} for {variable}: {problem}") from None
    return values


#: The text of ``tercet --help``. It fits on a terminal of 24 lines and 80 columns.
HELP: Final = """\
Usage: tercet [FLAGS]   run one member, with etcd's flags or --config-file FILE
       tercet COMMAND   run a tool; each one has its own --help

Run a cluster (read and write keys with tercetctl or any etcd client):
  cluster               run a local 3-member cluster; start here
  top                   monitor the leader, replication lag and fault tolerance
  backup                save a snapshot, and delete old ones as space requires
  secret, certs         generate a cluster's secret, or TLS certificates
  dns                   serve the service registry over DNS
  gateway, grpc-proxy   run a TCP or gRPC proxy
  openapi               print the OpenAPI description of the JSON gateway
Test under faults (for your own Python code, use @tercet.simulate in pytest):
  campaign              run workloads under faults against Tercet or etcd
  check                 check a recorded history for linearizability
Learn Raft:
  lesson                play interactive lessons
  lab                   implement Raft yourself and test it under faults
  trace                 replay and branch a recorded run in the browser
Develop Tercet:
  explore               model-check the Raft core

'tercet --help-flags' lists a member's flags. --version prints the version.
"""
#: The usage shown after an error. It is short so that the error stays visible.
USAGE: Final = """\
Usage:

  tercet [flags]              run one member; accepts etcd's flags
  tercet --config-file FILE   run one member from a YAML file; ignores other flags and variables

'tercet --help-flags' lists the flags, and 'tercet --help' the tools.
"""
#: The end of ``tercet --help-flags``.
_VALUES: Final = """
Values (also for variables, --config-file and the keywords of tercet.member):
  Duration    With a unit, such as 500ms or 1h30m. In YAML, a bare number for
              one of etcd's settings means nanoseconds, as in etcd.
  Number      Without a unit, also for bytes. A leading 0 means octal. YAML and
              Python also take 8e9.
  Boolean     true, false, 1 or 0; a flag takes it only after "=". YAML also
              takes yes, no, on and off.
  List        Items between commas or newlines. A list of NAME=VALUE may be a
              mapping in YAML and Python.
  Text, path  Taken literally, without expanding ~ or variables.

A configuration file replaces all flags and ETCD_* variables, and the member
names those in a warning.
"""


def flags_text() -> str:
    """Return the text of ``tercet --help-flags``."""
    lines = ["The flags of a member. Write each as -f v, -f=v, --f v or --f=v, or set the variable ETCD_F."]
    for group in dict.fromkeys(flag.group for flag in TABLE if flag.group):
        lines.append(f"\n{group}:")
        for flag in TABLE:
            if flag.group == group:
                note = " (no effect)" if flag.effect is Effect.WARNED else ""
                lines.append(f"  --{flag.name} '{flag.default}'\n    {flag.help}{note}")
    return "\n".join([*lines, _VALUES])
