"""``tercet cluster``: run a local cluster with one process per member.

All data lives in one directory and survives restarts. Ctrl-C shuts the members down gracefully. The ``kill``,
``pause``, ``start``, ``replace`` and ``recover`` subcommands inject and repair failures from another shell.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import click
import trio
from click.core import ParameterSource

from tercet.net.common import portable
from tercet.net.common.command_hints import command
from tercet.net.proxies.options import list_callback
from tercet.net.real.bind_errors import port_owner
from tercet.net.real.world import real_world
from tercet.net.startup.state_machine_loader import find_machines

from .control_socket import LauncherNotRunning, serve
from .control_socket import command as send_command
from .launcher import Launcher
from .layout import HOST, ClusterLayout, browser_flags, lay_out, plan_of, read_members

DATA_DIR: Final = "tercet-data"


def _cluster_command(data_dir: Path, arguments: str) -> str:
    """Return a ``tercet cluster`` command line that works from any directory."""
    return command("tercet", "cluster", *arguments.split(), "--data-dir", str(data_dir))


async def _run(launcher: Launcher, data_dir: Path, dns_port: int, echo: Callable[[str], None]) -> int:
    """Run until a signal arrives or all members have failed, and return the exit status.

    ``dns_port`` is 0 for no DNS server.
    """
    status = 0
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:

            async def stop_on_signal() -> None:
                await anext(signals)
                echo("\nstopping ...")
                nursery.cancel_scope.cancel()

            nursery.start_soon(stop_on_signal)
            nursery.start_soon(serve, launcher, data_dir)
            if dns_port:
                await nursery.start(_serve_dns, launcher, data_dir, dns_port)
            nursery.start_soon(launcher.print_banner, partial(_banner, launcher, data_dir, dns_port))
            # This returns only when all members have failed.
            await launcher.report_exits()
            status = 1
            nursery.cancel_scope.cancel()
    return status


async def _serve_dns(
    launcher: Launcher, data_dir: Path, port: int, task_status: trio.TaskStatus[None]
) -> None:
    """Run ``tercet dns`` in this process, with HTTP on the next port and its log in the data directory."""
    from tercet.net.proxies.dns.server import DnsConfig, run_dns  # slow to import

    endpoints = ",".join(member.plan.client_url for member in launcher.members.values())
    config = DnsConfig(
        datacenters={"dc1": endpoints}, listen=(f"{HOST}:{port}",), http_listen=(f"{HOST}:{port + 1}",)
    )
    world = real_world("dns", log_outputs=[str(data_dir / "dns.log")])
    await run_dns(world, config, task_status=task_status)


def _banner(launcher: Launcher, data_dir: Path, dns_port: int, table: str) -> str:
    """Return the text that follows a successful start: the member ``table``, and commands to try."""
    plans = [member.plan for member in launcher.members.values()]
    endpoints = ",".join(f"{HOST}:{plan.client_port}" for plan in plans)
    dns_commands = (
        f"  {command('tercetctl', '--endpoints', endpoints, 'register', 'web', f'{HOST}:8080')}\n"
        f"  dig @{HOST} -p {dns_port} web.service.tercet SRV\n"
    )
    return (
        f"Console: {plans[0].client_url}/ui\n\n{table}\n\nTry:\n"
        f"  etcdctl --endpoints {endpoints} put hello world\n"
        f"  etcdctl --endpoints {endpoints} get hello\n"
        f"  etcdctl --endpoints {endpoints} endpoint status -w table\n"
        f"{dns_commands if dns_port else ''}"
        "Inject a failure from another shell (also: pause, start, replace, status):\n"
        f"  {_cluster_command(data_dir, f'kill {plans[-1].name}')}\n\n"
        f"Data and logs are in {data_dir}. Ctrl-C stops the cluster."
    )


def _occupied_ports(ports: Sequence[int]) -> list[int]:
    """Return the ports that are already in use."""
    taken = []
    for port in ports:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except OSError:
                taken.append(port)
    return taken


def _members_and_vacant_slots(
    context: click.Context, data_dir: Path, wanted: list[ClusterLayout]
) -> tuple[list[ClusterLayout], list[ClusterLayout]]:
    """Return the members to run, and the slots that ``replace`` can fill.

    ``wanted`` is the layout that the flags describe, and a new cluster gets exactly that. An existing cluster
    keeps its stored members, and the slots are those of ``wanted`` whose name and ports no member uses.
    Raise ``ClickException`` if the cluster is already running, or if the flags contradict its ports.
    """
    try:
        stored_members = read_members(data_dir)
    except BlockingIOError:
        raise click.ClickException(
            f"the cluster in {data_dir} is already running. Show its status: "
            f"{_cluster_command(data_dir, 'status')}"
        ) from None
    if stored_members is None:
        return wanted, []
    # A member that was added but has never started has no name yet, and therefore no directory.
    started = [member for member in stored_members.all() if member.is_started]
    plans = sorted((plan_of(data_dir, member) for member in started), key=lambda plan: plan.ports)
    _reject_other_ports(context, data_dir, plans, wanted)
    used_names = {plan.name for plan in plans}
    used_ports = {port for plan in plans for port in plan.ports}
    vacant = [plan for plan in wanted if plan.name not in used_names and used_ports.isdisjoint(plan.ports)]
    return plans, [plan for plan in vacant if max(plan.ports) <= 65535]


def _reject_other_ports(
    context: click.Context, data_dir: Path, existing: list[ClusterLayout], wanted: list[ClusterLayout]
) -> None:
    """Raise ``ClickException`` if the command line selects ports of which the existing cluster has none."""
    sources = [context.get_parameter_source(name) for name in ("port", "port_step", "members")]
    wants_other_ports = {plan.ports for plan in wanted}.isdisjoint(plan.ports for plan in existing)
    if ParameterSource.COMMANDLINE in sources and wants_other_ports:
        client_ports = ", ".join(str(plan.client_port) for plan in existing)
        raise click.ClickException(
            f"{data_dir} holds a cluster on ports {client_ports}. "
            "Start it without --port, or use a different --data-dir for the new cluster"
        )


def _check_ports(plans: Sequence[ClusterLayout]) -> None:
    if max(max(plan.ports) for plan in plans) > 65535:
        raise click.ClickException("ports would exceed 65535; choose a lower --port or --port-step")
    taken = _occupied_ports([port for plan in plans for port in plan.ports])
    if taken:
        ports = ", ".join(str(number) for number in taken)
        raise click.ClickException(
            f"port {ports} on {HOST} is in use. {port_owner(taken[0]) or 'Another program'} is listening on "
            "it: stop it, or choose a different --port and --data-dir for a second cluster"
        )


def _check_machines(specs: Sequence[str]) -> None:
    """Validate the state machines up front, so that an error is reported once, not per member."""
    try:
        find_machines(specs)
    except ValueError as problem:
        raise click.ClickException(str(problem)) from None


@click.group(invoke_without_command=True)
@click.option("--data-dir", default=DATA_DIR, show_default=True, type=click.Path(path_type=Path),
              help="Data directory of the cluster; kept across restarts.")  # fmt: skip
@click.option("--members", default=3, show_default=True, type=click.IntRange(1, 7),
              help="Number of members in a new cluster.")  # fmt: skip
@click.option("--port", default=2379, show_default=True, type=click.IntRange(1, 65000),
              help="Client port of the first member.")  # fmt: skip
@click.option("--port-step", default=10_000, show_default=True, type=click.IntRange(2, 10_000),
              help="Port offset: member N (from 2) listens on --port + N * step.")  # fmt: skip
@click.option("--machine", multiple=True, callback=list_callback, metavar="FILE.py:CLASS",
              help="Load a user state machine on all members; may be repeated.")  # fmt: skip
@click.option("--allow-origin", multiple=True, metavar="URL",
              help="Let web pages from this origin read and write all data; may be repeated.")  # fmt: skip
@click.option("--allow-host", multiple=True, metavar="NAME",
              help="Accept this Host header in addition to localhost; may be repeated.")  # fmt: skip
@click.option("--dns", is_flag=True, help="Also serve the service registry over DNS, like 'tercet dns'.")
@click.option("--dns-port", default=8600, show_default=True, type=click.IntRange(1, 65534),
              help="Port for --dns; its HTTP port is one higher.")  # fmt: skip
@click.pass_context
def cluster(
    context: click.Context,
    data_dir: Path,
    members: int,
    port: int,
    port_step: int,
    machine: tuple[str, ...],
    allow_origin: tuple[str, ...],
    allow_host: tuple[str, ...],
    dns: bool,
    dns_port: int,
) -> None:
    """Run a local cluster. By default it has 3 members with client ports 2379, 22379 and 32379; each peer
    port is one higher.

    Run the commands below from another shell while the cluster is running.
    """
    portable.require_unix("a cluster")
    context.obj = data_dir
    if context.invoked_subcommand:
        return
    _check_machines(machine)
    data_dir = data_dir.absolute()
    wanted = lay_out(data_dir, size=members, first_client_port=port, step=port_step)
    plans, vacant = _members_and_vacant_slots(context, data_dir, wanted)
    _check_ports(plans)
    if dns and (taken := _occupied_ports([dns_port, dns_port + 1])):
        raise click.ClickException(f"port {taken[0]} on {HOST} is in use; choose a different --dns-port")
    data_dir.mkdir(parents=True, exist_ok=True)
    if machine:
        os.environ["ETCD_MACHINE"] = ",".join(machine)  # inherited by the members
    flags = browser_flags([*plans, *vacant], allow_origin, allow_host)
    launcher = Launcher(plans, vacant, partial(_cluster_command, data_dir), click.echo, flags)
    try:
        launcher.start_all()
        status = trio.run(_run, launcher, data_dir, dns_port if dns else 0, click.echo)
    finally:
        launcher.stop_all()
    click.echo("stopped")
    sys.exit(status)


def _send_command(context: click.Context, action: str, name: str, data_dir: Path | None) -> None:
    directory: Path = data_dir or context.obj
    try:
        sys.exit(send_command(directory, action, name, click.echo))
    except (LauncherNotRunning, FileNotFoundError):
        raise click.ClickException(
            f"no cluster is running in {directory.absolute()}. Start one with 'tercet cluster', or pass the "
            "--data-dir that the running cluster printed at startup"
        ) from None


def _add_command(action: str, text: str) -> None:
    """Register a subcommand. All except ``status`` and ``recover`` take a member name."""

    @click.option("--data-dir", default=None, type=click.Path(path_type=Path),
                  help="Data directory of the cluster.")  # fmt: skip
    @click.pass_context
    def call(context: click.Context, data_dir: Path | None, name: str = "") -> None:
        _send_command(context, action, name, data_dir)

    if action not in ("status", "recover"):
        call = click.argument("name")(call)
    cluster.command(action, help=text)(call)


for _action, _text in {
    "kill": "Kill member NAME with SIGKILL to simulate a crash.",
    "pause": "Pause member NAME with SIGSTOP; its connections stay open.",
    "start": "Restart member NAME, or resume it if it is paused.",
    "replace": "Replace member NAME with a new member; deletes its data.",
    "recover": "After the loss of most members' data, make the newest survivor the only member.",
    "status": "Show the members, the leader and the fault tolerance; exit with 1 if writes are unavailable.",
}.items():
    _add_command(_action, _text)
