"""``register``: keep an instance in the service registry while it is healthy. A Tercet extension."""

from __future__ import annotations

from collections.abc import Callable

import trio

from tercet.net.client.recipes.health import HealthCheck, HealthMonitor
from tercet.net.client.recipes.registry import Registration, instance_value
from tercet.net.client.rpc.identity import ClusterIdentity
from tercet.net.common import portable
from tercet.net.proxies.dns.instance import parse_instance

from ..connect import connect, world
from ..context import Context
from ..errors import BAD_ARGS, Failure
from ..output import errors_in_background, write_error
from ..settings import Settings
from ..supervisor import Supervisor


def register(context: Context) -> None:
    """Run ``register SERVICE HOST:PORT [-- COMMAND ...]``."""
    _check_usage(context)
    # The command shares stderr, and can fill it. That must not delay renewals, checks, signals or the exit.
    with errors_in_background():
        try:
            context.run(_register, context, context.settings())
        except Failure as failure:
            # Print the error here, while writes to stderr cannot block. The caller then prints nothing.
            if failure.text:
                write_error(f"Error: {failure.text}\n")
            raise Failure(failure.status, "") from None


def _check_usage(context: Context) -> None:
    """Raise ``Failure`` for missing arguments, flags that would have no effect, and values out of range."""
    # ``dash`` is the number of arguments before --, or -1 if there is no --.
    own_argument_count = len(context.arguments) if context.dash < 0 else context.dash
    context.require(
        own_argument_count == 2,
        "register needs a service and its HOST:PORT, and -- before an optional command",
    )
    checks = context.texts("check")
    context.require(
        len(checks) < 2, "--check may be given only once; combine several checks in an exec: script"
    )
    has_command = len(context.arguments) > own_argument_count
    for name in sorted(context.given):
        if name.startswith("check-") or name in ("interval", "rise", "fall"):
            context.require(bool(checks), f"--{name} needs --check")
        if name in ("grace-period", "stop-signal"):
            context.require(has_command, f"--{name} needs a command after --")
        if name in ("drain", "grace-period"):
            context.require(context.seconds(name) >= 0, f"--{name} must not be negative")
    context.require(context.number("ttl") > 0, "--ttl must be at least 1 second")


async def _register(context: Context, settings: Settings) -> None:
    """Stay registered until a signal arrives or the command exits. Then drain, and stop the command."""
    service, address, *command = context.arguments

    def report(status: str) -> None:
        write_error(f"{service} {address}: {status}\n")

    try:
        value = instance_value(context.number("weight"), context.texts("tag")).encode()
        instance = parse_instance(f"{service}/{address}", value)
        monitor = _monitor(context)
    except ValueError as problem:
        raise Failure(BAD_ARGS, str(problem)) from None
    key = f"{context.text('prefix')}{instance.service}/{instance.address}".encode()
    # Without a command to stop afterwards, drain only if --drain is given explicitly.
    drain_seconds = context.seconds("drain") if command or "drain" in context.given else 0.0
    supervisor = Supervisor(command, _stop_signal(context), context.seconds("grace-period"), report)
    async with supervisor.handle_signals():
        with supervisor.starting:
            async with connect(settings, identity=ClusterIdentity()) as client:
                registration = Registration(client, key, value, context.number("ttl"), monitor, report)
                # Do not start the command if a signal has arrived during the login.
                await trio.lowlevel.checkpoint_if_cancelled()
                supervisor.start(context.environment)
                try:
                    await _serve_and_drain(supervisor, registration, drain_seconds, report)
                finally:
                    await supervisor.stop()
    if supervisor.status:
        report(f"the command ended with exit status {supervisor.status}")
        raise Failure(supervisor.status, "")


async def _serve_and_drain(
    supervisor: Supervisor, registration: Registration, drain_seconds: float, report: Callable[[str], None]
) -> None:
    """Stay registered until the supervisor ends that phase. Then give clients time to notice the removal."""
    with supervisor.serving:
        async with registration.hold():
            await trio.sleep_forever()
    with supervisor.draining:
        if drain_seconds and await registration.wait_removed():
            report(f"deregistered; draining for {drain_seconds:g} s")
            await trio.sleep(drain_seconds)


def _monitor(context: Context) -> HealthMonitor | None:
    """Return the monitor for ``--check``, if that is given. Raises ``ValueError``."""
    if not context.texts("check"):
        return None
    check = HealthCheck(
        context.texts("check")[0],
        headers=_parse_headers(context.texts("check-header")),
        server_name=context.text("check-tls-server-name"),
        skip_verify=context.flag("check-tls-skip-verify"),
        cacert=context.text("check-cacert"),
        cert=context.text("check-cert"),
        key=context.text("check-key"),
    )
    return HealthMonitor(
        world(),
        check,
        interval=context.seconds("interval"),
        timeout=context.seconds("check-timeout"),
        rise=context.number("rise"),
        fall=context.number("fall"),
    )


def _parse_headers(lines: tuple[str, ...]) -> dict[str, str]:
    """Parse "NAME: VALUE" lines into values by lowercase name. Raises ``ValueError``."""
    headers: dict[str, str] = {}
    for line in lines:
        name, colon, value = line.partition(":")
        if not colon:
            raise ValueError("--check-header needs 'NAME: VALUE'")
        name = name.lower()
        if name in headers:
            # Repeated fields combine as in RFC 9110, section 5.3, and RFC 6265, section 5.4.
            separator = "; " if name == "cookie" else ", "
            headers[name] += separator + value.strip()
        else:
            headers[name] = value.strip()
    return headers


def _stop_signal(context: Context) -> int:
    name = context.text("stop-signal").upper().removeprefix("SIG")
    names = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")
    numbers = portable.signals_named(name) if name in names else []
    context.require(bool(numbers), f"--stop-signal must be one of {', '.join(names)}, got {name!r}")
    return numbers[0]
