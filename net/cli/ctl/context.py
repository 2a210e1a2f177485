"""The execution context of a command: flags, arguments, environment and printer.

Commands validate their arguments before calling ``settings`` or ``connect``, so errors are reported in this
order: arguments, certificates, connection.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, cast

from ...common.secret_variables import has_secret
from ...common.user_input import displayable, mask_password, split_addresses
from ...config.goflags.go_format import quoted
from ...config.goflags.parser import Flag, Parsed, Value, flag_value
from .command_lookup import all_flags
from .definitions.command import Command, Program
from .errors import BAD_ARGS, BAD_CONNECTION, BAD_FEATURE, ERROR, Failure
from .output import log, write_error
from .settings import RECEIVE_BYTES_MAX, SEND_BYTES_MAX, Settings
from .usage import value_text

if TYPE_CHECKING:
    from tercet.net.tls.settings import ClientTls

    from .printers.printer import Printer

Result = TypeVar("Result")

#: Variables that ``watch`` accepts in place of arguments. They do not correspond to flags.
WATCH_VARIABLES = ("WATCH_KEY", "WATCH_RANGE_END")
#: Lower bound for ``--keepalive-time``. etcd disconnects clients that ping more often than every 5 s, and
#: gRPC's own clients ping at most every 10 s.
PING_SECONDS_MIN = 10.0  # Fixed: as in gRPC.
#: Used if ``--keepalive-timeout`` is not positive.
PONG_SECONDS = 20.0  # Fixed: as in gRPC.


class Context:
    """The state of one command invocation."""

    def __init__(
        self,
        program: Program,
        path: tuple[Command, ...],
        parsed: Parsed,
        environment: Mapping[str, str],
    ) -> None:
        """Combine the given flags with the defaults. Environment variables are read only by ``settings``."""
        self.program = program
        self.path = path
        self.arguments = parsed.arguments
        self.dash = parsed.dash
        self.environment = environment
        self._flags = all_flags(program, path)
        self._values: dict[str, Value] = {name: flag.default for name, flag in self._flags.items()}
        self._values.update(parsed.given)
        self.given = frozenset(parsed.given)
        self.chosen = set(self.given)  # also flags set by variables, once those are read
        self._cached_settings: Settings | None = None
        self._printer: Printer | None = None

    # Flags.

    def text(self, name: str) -> str:
        return cast("str", self._values[name])

    def flag(self, name: str) -> bool:
        return cast("bool", self._values[name])

    def number(self, name: str) -> int:
        return cast("int", self._values[name])

    def seconds(self, name: str) -> float:
        return cast("float", self._values[name])

    def texts(self, name: str) -> tuple[str, ...]:
        return cast("tuple[str, ...]", self._values[name])

    def raw(self, position: int) -> bytes:
        """Return a positional argument as raw bytes."""
        return os.fsencode(self.arguments[position])

    def require(self, condition: bool, text: str) -> None:
        """Raise a ``BAD_ARGS`` failure unless ``condition`` is true."""
        if not condition:
            raise Failure(BAD_ARGS, text)

    # Settings.

    @property
    def printer(self) -> Printer:
        """The printer selected by ``--write-out`` and ``--hex``."""
        if self._printer is None:
            from .printers.printer import printer_for

            printer = printer_for(self.text("write-out"), bool(self._values.get("hex")))
            if printer is None:
                raise Failure(BAD_FEATURE, "unsupported output format")
            self._printer = printer
        return self._printer

    def show(self, kind: str, response: Any, *more: Any) -> None:
        """Print a response; see ``Printer.show``."""
        self.printer.show(kind, response, *more)

    def settings(self) -> Settings:
        """Read the environment and return the validated connection settings. The result is cached.

        Validation follows etcdctl's order and may resolve endpoints and prompt for a password.
        """
        if self._cached_settings is None:
            self._cached_settings = self._build_settings()
        return self._cached_settings

    def _build_settings(self) -> Settings:
        """Validate the global flags in etcdctl's order. Raises ``Failure`` for the first invalid one."""
        self._read_environment()
        if self.flag("debug"):
            self._print_flags()
        endpoints = self._endpoints()
        for name in ("cert", "key", "cacert"):
            if name in self.given:
                self.require(bool(self.text(name)), f"empty string is passed to --{name} option")
        token = self.text("auth-jwt-token")
        login = None if token else self._login(self.text("user"), self.text("password"))
        _ = self.printer  # raises for an unknown format
        # An endpoint from secure DNS discovery must have a certificate for the domain.
        server_name = "" if self.flag("insecure-discovery") else self.text("discovery-srv")
        # A script passes "app:$PASSWORD" with an empty variable. That is no login, but it must not be root.
        logs_in = bool(token or self.text("user") or self.text("password"))
        tls = self._tls(flag_prefix="", server_name=server_name, logs_in=logs_in)
        return self._make_settings(endpoints, tls, login)._replace(token=token)

    def destination(self, endpoint: str) -> Settings:
        """Return the connection settings for the destination cluster of ``make-mirror``."""
        tls = self._tls(
            flag_prefix="dest-", logs_in=bool(self.text("dest-user") or self.text("dest-password"))
        )
        login = self._login(self.text("dest-user"), self.text("dest-password"), "Destination Password: ")
        return self._make_settings((_without_user_info(endpoint),), tls, login)

    def _make_settings(
        self, endpoints: tuple[str, ...], tls: ClientTls | None, login: tuple[str, str] | None
    ) -> Settings:
        """Return settings with the timeouts and size limits of the flags. Raises ``Failure``."""
        keepalive_time = self.seconds("keepalive-time")
        keepalive_timeout = self.seconds("keepalive-timeout")
        # A limit of 0 or less selects the default.
        send = max(self.number("max-request-bytes"), 0)
        receive = max(self.number("max-recv-bytes"), 0)
        if 0 < receive < send:
            raise Failure(
                BAD_CONNECTION,
                f"gRPC message recv limit ({receive} bytes) must be greater than send limit ({send} bytes)",
            )
        return Settings(
            endpoints=endpoints,
            command_timeout=self.seconds("command-timeout"),
            tls=tls,
            login=login,
            dial_timeout=self.seconds("dial-timeout"),
            keepalive_time=max(keepalive_time, PING_SECONDS_MIN) if keepalive_time > 0 else math.inf,
            keepalive_timeout=keepalive_timeout if keepalive_timeout > 0 else PONG_SECONDS,
            send_limit=send or SEND_BYTES_MAX,
            receive_limit=receive or RECEIVE_BYTES_MAX,
        )

    def _flags_by_variable(self) -> dict[str, Flag]:
        """Map environment variable names to the command's global and inherited flags."""
        shared = (*self.program.flags, *(flag for ancestor in self.path[:-1] for flag in ancestor.inherited))
        return {
            f"{self.program.prefix}_{flag.name.upper().replace('-', '_')}": flag
            for flag in sorted(shared, key=lambda flag: flag.name)
        }

    def _print_flags(self) -> None:
        """Print the effective global flags as environment variables, with secrets masked."""
        for variable, flag in self._flags_by_variable().items():
            value = self._values[flag.name]
            if value and flag.name in ("auth-jwt-token", "password"):
                value = "********"
            elif value and flag.name == "user":
                value, _, _password = str(value).partition(":")
            elif flag.name == "endpoints":
                value = mask_password(value_text(value))
            write_error(f"{variable}={value_text(value)}\n")

    def run(self, function: Callable[..., Coroutine[Any, Any, Result]], *arguments: object) -> Result:
        """Run a command's async part. RPC errors become failures with status 1."""
        import trio

        from tercet.core.errors import TercetError

        from .calls import report_error

        try:
            return trio.run(function, *arguments)
        except TercetError as error:
            raise Failure(ERROR, report_error(error)) from None
        except BaseExceptionGroup as group:
            # Errors from a nursery: report the first one, unless any of them is unexpected.
            expected, unexpected = group.split((Failure, TercetError))
            if expected is None or unexpected is not None:
                raise
            first = _first_leaf(expected)
            raise (first if isinstance(first, Failure) else Failure(ERROR, report_error(first))) from None

    def _read_environment(self) -> None:
        """Set global flags from their variables, and warn about other variables with the program's prefix.

        As in etcdctl, an empty variable counts as unrecognized, and a flag that is also given is fatal.
        """
        flags = self._flags_by_variable()
        for variable, text in self.environment.items():
            flag = flags.get(variable)
            if flag is not None and flag.name in self.given:
                log(
                    "fatal",
                    "conflicting environment variable is shadowed by corresponding command-line flag (either"
                    " unset environment variable or disable flag)",
                    **{"environment-variable": variable},
                )
                raise Failure(ERROR, "")
            if flag is not None and text:
                self._set_from_variable(flag, variable, text)
            elif self._is_unrecognized(variable, text):
                log("warn", "unrecognized environment variable", **{"environment-variable": variable})

    def _set_from_variable(self, flag: Flag, variable: str, text: str) -> None:
        self.chosen.add(flag.name)
        try:
            self._values[flag.name] = flag_value(flag, text)
        except ValueError as error:  # as in etcdctl, the command still runs
            fields = {"environment-variable": variable, "error": displayable(str(error))}
            log("warn", "ignored an environment variable with an invalid value", **fields)
            self._values[flag.name] = False if flag.kind == "bool" else flag.default

    def _is_unrecognized(self, variable: str, text: str) -> bool:
        """Return whether a variable that sets no flag has the program's prefix, and no other use either."""
        prefix = f"{self.program.prefix}_"
        if not variable.startswith(prefix):
            return False
        # ETCDCTL_API selects the v2 or v3 commands. An empty variable is unrecognized in any case.
        other_uses = ("API", *WATCH_VARIABLES) if self.path[-1].name == "watch" else ("API",)
        return not text or variable.removeprefix(prefix) not in other_uses

    def _endpoints(self) -> tuple[str, ...]:
        """Return the endpoints from ``--discovery-srv``, or if it yields none, from ``--endpoints``."""
        domain = self.text("discovery-srv")
        if domain:
            discovered = discover_endpoints(
                domain, self.text("discovery-srv-name"), self.flag("insecure-discovery")
            )
            if discovered:
                return discovered
        try:
            return read_endpoints(*self.texts("endpoints"))
        except ValueError as problem:
            raise Failure(BAD_ARGS, str(problem)) from None

    def _tls(self, *, flag_prefix: str, logs_in: bool, server_name: str = "") -> ClientTls | None:
        """Return validated TLS settings, or None for plaintext. ``flag_prefix`` is "" or "dest-"."""
        authorities = self.text(flag_prefix + "cacert")
        cert = self.text(flag_prefix + "cert")
        key = self.text(flag_prefix + "key")
        # The next flag has no "dest-" form, so it does not apply to the destination of make-mirror.
        skip_verify = not flag_prefix and self.flag("insecure-skip-tls-verify")
        has_certificates = authorities or cert or key or skip_verify
        allows_plaintext = self.flag(flag_prefix + "insecure-transport")
        # This is the only way to mirror from a cluster with a secret to one without TLS.
        declines_secret = bool(flag_prefix) and allows_plaintext and "dest-insecure-transport" in self.given
        if has_secret(self.environment) and not has_certificates and not declines_secret:
            from .tls import secret_tls

            return secret_tls(self.environment, logs_in=logs_in)
        if not has_certificates and not server_name and allows_plaintext:
            return None
        from tercet.net.tls.settings import ClientTls

        from .tls import check_tls

        tls = ClientTls(
            ca_file=authorities,
            cert_file=cert,
            key_file=key,
            insecure_skip_verify=skip_verify,
            server_name=server_name,
        )
        check_tls(tls)
        return tls

    def _login(self, user: str, password: str, prompt: str = "Password: ") -> tuple[str, str] | None:
        """Return (name, password), or None if either is empty.

        With ``password``, all of ``user`` is the name. Otherwise ``user`` is NAME:PASSWORD, or a name whose
        password is prompted for.
        """
        if not user:
            return None
        name, colon, secret = user.partition(":")
        if password:
            name = user
            secret = password
        elif not colon:
            from .passwords import prompt_password

            secret = prompt_password(prompt)
        return (name, secret) if name and secret else None


def read_endpoints(*texts: str) -> tuple[str, ...]:
    """Return the endpoints of comma-separated lists, without users and passwords. Raises ``ValueError``."""
    endpoints = split_addresses(*texts)
    return tuple(map(_without_user_info, endpoints))


def _without_user_info(endpoint: str) -> str:
    """Remove ``name:password@``, which etcdctl ignores too, so that no output shows it."""
    bare = re.sub(r"^(https?://|(?!unixs?:)).*@", r"\1", endpoint, flags=re.DOTALL)
    if bare != endpoint:
        log("warn", "ignored the user and the password in an endpoint; pass --user", endpoint=bare)
    return bare


def _first_leaf(group: BaseExceptionGroup[Any]) -> Any:
    first = group.exceptions[0]
    return _first_leaf(first) if isinstance(first, BaseExceptionGroup) else first


def discover_endpoints(domain: str, service: str, insecure: bool) -> tuple[str, ...]:
    """Return client URLs from a domain's SRV records.

    Plaintext URLs are skipped with a warning unless ``insecure`` is true.

    Raises:
        Failure: There are no such records.
    """
    from .connect import lookup_services

    suffix = f"-{service}" if service else ""
    urls: list[str] = []
    problems = []
    for kind, scheme in (("etcd-client-ssl", "https"), ("etcd-client", "http")):
        try:
            services = lookup_services(f"_{kind}{suffix}._tcp.{domain}")
        except OSError as problem:
            problems.append(problem.strerror or str(problem))
            continue
        for host, port in services:
            url = f"{scheme}://{host}:{port}"
            if insecure or scheme == "https":
                urls.append(url)
            else:
                write_error(f"ignoring discovered insecure endpoint {quoted(url)}\n")
    if len(problems) > 1:  # both lookups have failed
        raise Failure(ERROR, f"dns lookup errors: {' and '.join(problems)}")
    return tuple(urls)
