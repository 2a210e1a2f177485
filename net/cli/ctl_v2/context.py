"""The execution context of a v2 command: flags, arguments and client."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, cast

from ...common.secret_variables import has_secret
from ...config.goflags.parser import Flag, Parsed, Value
from ..ctl.context import discover_endpoints, read_endpoints
from ..ctl.definitions.command import Command
from ..ctl.errors import Failure
from ..ctl.files import reason
from ..ctl.output import write_error
from ..ctl.passwords import prompt_password
from .definitions import ETCDCTL_V2
from .errors import BAD_CONNECTION, SERVER_ERROR, error, plain

if TYPE_CHECKING:
    from tercet.net.tls.settings import ClientTls

    from .client import Client

DEFAULT_ENDPOINTS: Final = "http://127.0.0.1:2379,http://127.0.0.1:4001"


def credentials(word: str, prompt: str) -> tuple[str, str]:
    """Split ``NAME:PASSWORD``, prompting for the password if it is missing."""
    name, colon, password = word.partition(":")
    try:
        return name, password if colon else prompt_password(prompt)
    except Failure as failure:  # it has the exit status of the v3 commands
        raise plain(failure.text) from None


class Context:
    """The state of one command invocation."""

    def __init__(
        self, command: Command, global_flags: Parsed, command_flags: Parsed, environment: Mapping[str, str]
    ) -> None:
        self.arguments = command_flags.arguments
        self.environment = environment
        self._global_values = _values(ETCDCTL_V2.flags, global_flags)
        self._command_values = _values(command.flags, command_flags)

    def text(self, name: str) -> str:
        return cast("str", self._command_values[name])

    def flag(self, name: str) -> bool:
        return cast("bool", self._command_values[name])

    def number(self, name: str) -> int:
        return cast("int", self._command_values[name])

    def strings(self, name: str) -> tuple[str, ...]:
        return cast("tuple[str, ...]", self._command_values[name])

    @property
    def output(self) -> str:
        """The value of ``--output``, not validated."""
        return cast("str", self._global_values["output"])

    @property
    def debug(self) -> bool:
        return cast("bool", self._global_values["debug"])

    def key(self) -> str:
        """Return the first argument. Raises ``Failure`` if there is none."""
        if not self.arguments:
            raise error("key required")
        return self.arguments[0]

    def value(self) -> str:
        """Return the second argument, or else stdin. Raises ``Failure`` if both are missing."""
        if len(self.arguments) > 1:
            return self.arguments[1]
        text = sys.stdin.buffer.read().decode("utf-8", "surrogateescape") if sys.stdin else ""
        if not text:
            raise error("value required")
        return text

    def client(self, sync: bool = True) -> Client:
        """Return a client. It syncs its endpoints unless ``--no-sync`` is set or ``sync`` is false.

        Raises:
            Failure: An endpoint or a certificate is invalid, or the cluster is unreachable.
        """
        from .client import Client

        client = Client(
            self._endpoints(),
            self._tls(),
            self._login(),
            request_seconds=cast("float", self._global_values["timeout"]),
            total_seconds=cast("float", self._global_values["total-timeout"]),
            debug=self.debug,
        )
        if not sync:
            return client
        if not self._global_values["no-sync"]:
            self._sync_endpoints(client)
        self.debug_endpoints(client)
        return client

    def _sync_endpoints(self, client: Client) -> None:
        """Switch to the published URLs. Raise ``Failure`` if there are none, or no member is reachable."""
        from .client import ClusterError, NoEndpoints, Unreachable

        self._debug(f"start to sync cluster using endpoints({','.join(client.endpoints)})")
        try:
            client.sync()
        except NoEndpoints as problem:
            urls = ",".join(client.endpoints)
            hint = f"Try '--no-sync' if you want to access non-published client endpoints({urls})."
            raise error(f"{problem}\n{hint}", SERVER_ERROR) from None
        except Unreachable as problem:
            raise error(problem.report, BAD_CONNECTION) from None
        except ClusterError:
            pass  # keep the given endpoints; the request will report any error
        self._debug(f"got endpoints({','.join(client.endpoints)}) after sync")

    def debug_endpoints(self, client: Client) -> None:
        """Print the endpoints if ``--debug`` is set."""
        self._debug(f"Cluster-Endpoints: {', '.join(client.endpoints)}")

    def _debug(self, text: str) -> None:
        if self.debug:
            write_error(f"{text}\n")

    def _flag_or_variable(self, flag: str) -> str:
        """Return a global flag's value, falling back to its environment variable."""
        variable = f"{ETCDCTL_V2.prefix}_{flag.upper().replace('-', '_')}"
        return cast("str", self._global_values[flag]) or self.environment.get(variable, "")

    def _endpoints(self) -> list[str]:
        """Return the endpoints from DNS discovery, else from the first flag that is set, or the default."""
        insecure = self._global_values["insecure-discovery"] or self.environment.get(
            "ETCDCTL_INSECURE_DISCOVERY"
        )
        domain = self._flag_or_variable("discovery-srv")
        if domain and (discovered := discover_endpoints(domain, service="", insecure=bool(insecure))):
            return list(discovered)
        given = (
            self._flag_or_variable("endpoints")
            or self._flag_or_variable("endpoint")
            or self._flag_or_variable("peers")
        )
        try:
            return list(read_endpoints(given or DEFAULT_ENDPOINTS))
        except ValueError as problem:
            raise plain(str(problem)) from None

    def _tls(self) -> ClientTls | None:
        """Return the validated TLS settings, or None without a file or a secret. Raises ``Failure``."""
        authority = self._flag_or_variable("ca-file")
        certificate = self._flag_or_variable("cert-file")
        key = self._flag_or_variable("key-file")
        if not (authority or certificate or key):
            return self._secret_tls()
        from tercet.net.tls.settings import ClientTls, TlsError

        from ..ctl.tls import tls_context

        if bool(certificate) != bool(key):
            raise plain(f"KeyFile and CertFile must both be present[key: {key}, cert: {certificate}]")
        tls = ClientTls(ca_file=authority, cert_file=certificate, key_file=key)
        try:
            tls_context(tls)
        except OSError as problem:
            raise plain(reason(problem)) from None
        except TlsError as problem:
            raise plain(str(problem)) from None
        return tls

    def _secret_tls(self) -> ClientTls | None:
        if not has_secret(self.environment):
            return None
        from ..ctl.tls import secret_tls

        try:
            return secret_tls(self.environment, logs_in=bool(self._flag_or_variable("username")))
        except Failure as failure:
            raise plain(failure.text) from None

    def _login(self) -> tuple[str, str] | None:
        user = self._flag_or_variable("username")
        return credentials(user, "Password: ") if user else None


def _values(flags: tuple[Flag, ...], parsed: Parsed) -> dict[str, Value]:
    return {flag.name: flag.default for flag in flags} | parsed.given
