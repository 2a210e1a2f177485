"""``tercet cluster``: a cluster on this machine, each member a process of its own.

Data lies in one folder and survives a restart. Ctrl-C stops the members in order. ``tercet cluster kill``,
``pause``, ``start`` and ``replace`` do from another shell what happens to members in real life.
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

from tercet.net.command_hints import command
from tercet.net.real.bind_errors import holder
from tercet.net.startup.state_machine_loader import find_machines

from .control_socket import LauncherNotRunning, serve
from .control_socket import command as ask_launcher
from .launcher import Launcher
from .layout import HOST, ClusterLayout, browser_flags, lay_out, plan_of, read_members

__all__ = ["cluster"]

DATA_DIR: Final = "tercet-data"


def _again(data_dir: Path, words: str) -> str:
    """A command line for another shell, wherever that is."""
    return command("tercet", "cluster", *words.split(), "--data-dir", str(data_dir))


async def _run(launcher: Launcher, data_dir: Path, say: Callable[[str], None]) -> int:
    """Run until a signal, or until all members have ended with errors; the exit status."""
    status = 0
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:

            async def stop_on_signal() -> None:
                await anext(signals)
                say("\nstopping ...")
                nursery.cancel_scope.cancel()

            nursery.start_soon(stop_on_signal)
            nursery.start_soon(serve, launcher, data_dir)
            nursery.start_soon(launcher.greet, partial(_greeting, launcher, data_dir))
            await launcher.report_ends()
            status = 1
            nursery.cancel_scope.cancel()
    return status


def _greeting(launcher: Launcher, data_dir: Path, picture: str) -> str:
    plans = [member.plan for member in launcher.members.values()]
    every = ",".join(f"{HOST}:{plan.ports[0]}" for plan in plans)
    return (
        f"Console: {plans[0].client_url}/ui\n\n{picture}\n\nTry:\n"
        f"  etcdctl --endpoints {every} put hello world\n"
        f"  etcdctl --endpoints {every} get hello\n"
        f"  etcdctl --endpoints {every} endpoint status -w table\n"
        f"  curl {plans[0].client_url}/v2/keys/hello -XPUT -d value=world   (older books: API 2)\n"
        f"and from another shell, to see what the others do (also: pause, start, replace, status):\n"
        f"  {_again(data_dir, f'kill {plans[-1].name}')}\n\n"
        f"Data and logs are in {data_dir}. Ctrl-C stops the cluster."
    )


def _occupied(plans: Sequence[ClusterLayout]) -> list[int]:
    """The ports among the plans' that somebody listens on."""
    taken = []
    for port in (port for plan in plans for port in plan.ports):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except OSError:
                taken.append(port)
    return taken


def _plans(
    context: click.Context, data_dir: Path, wanted: list[ClusterLayout]
) -> tuple[list[ClusterLayout], list[ClusterLayout]]:
    """The members that the data names, or those that are wanted where there is none; and vacant places."""
    try:
        known = read_members(data_dir)
    except BlockingIOError:
        raise click.ClickException(
            f"the members in {data_dir} run already. See them: {_again(data_dir, 'status')}"
        ) from None
    if known is None:
        return wanted, []
    started = [member for member in known.all() if member.is_started]
    plans = sorted((plan_of(data_dir, member) for member in started), key=lambda plan: plan.ports)
    given = [
        name for name in ("port", "port_step", "members")
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    ]  # fmt: skip
    ports = {plan.ports for plan in wanted}
    if given and not ports & {plan.ports for plan in plans}:
        raise click.ClickException(
            f"{data_dir} holds a cluster on ports {', '.join(str(plan.ports[0]) for plan in plans)}. "
            f"Start it without --port, or give the new cluster a folder of its own with --data-dir"
        )
    taken = {port for plan in plans for port in plan.ports} | {plan.name for plan in plans}
    return plans, [plan for plan in wanted if not taken & {plan.name, *plan.ports}]


def _check_ports(plans: Sequence[ClusterLayout]) -> None:
    if max(max(plan.ports) for plan in plans) > 65535:
        raise click.ClickException("these ports do not exist; choose a lower --port or --port-step")
    taken = _occupied(plans)
    if taken:
        ports = ", ".join(str(number) for number in taken)
        raise click.ClickException(
            f"port {ports} on {HOST} is in use. {holder(taken[0]) or 'Another program'} listens there: "
            "stop it, or choose another --port and --data-dir for one more cluster"
        )


def _check_machines(places: Sequence[str]) -> None:
    """Say once what is wrong, before every member does."""
    try:
        find_machines(places)
    except ValueError as problem:
        raise click.ClickException(str(problem)) from None


@click.group(invoke_without_command=True)
@click.option("--data-dir", default=DATA_DIR, show_default=True, type=click.Path(path_type=Path),
              help="Folder of the members' data; kept over restarts.")  # fmt: skip
@click.option("--members", default=3, show_default=True, type=click.IntRange(1, 7),
              help="How many members a new cluster has.")  # fmt: skip
@click.option("--port", default=2379, show_default=True, type=click.IntRange(1, 65000),
              help="Client port of the first member.")  # fmt: skip
@click.option("--port-step", default=10_000, show_default=True, type=click.IntRange(2, 10_000),
              help="Distance of the next members' ports, which start two steps up.")  # fmt: skip
@click.option("--machine", multiple=True, metavar="FILE.py:CLASS",
              help="A state machine of your own that the members have; may be repeated.")  # fmt: skip
@click.option("--allow-origin", multiple=True, metavar="URL",
              help="Let web pages of this origin read and write the cluster; may be repeated.")  # fmt: skip
@click.option("--allow-host", multiple=True, metavar="NAME",
              help="Accept this Host header in addition to localhost; may be repeated.")  # fmt: skip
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
) -> None:
    """Run three members on this machine: clients 2379, 22379, 32379; peers one port higher.

    The commands below are for another shell, while it runs.
    """
    context.obj = data_dir
    if context.invoked_subcommand:
        return
    _check_machines(machine)
    data_dir = data_dir.absolute()
    wanted = lay_out(data_dir, size=members, first_client_port=port, step=port_step)
    plans, vacant = _plans(context, data_dir, wanted)
    _check_ports(plans)
    data_dir.mkdir(parents=True, exist_ok=True)
    if machine:
        os.environ["ETCD_MACHINE"] = ",".join(machine)  # members take it as their flag
    flags = browser_flags([*plans, *vacant], allow_origin, allow_host)
    launcher = Launcher(plans, vacant, partial(_again, data_dir), click.echo, flags)
    try:
        launcher.start_all()
        status = trio.run(_run, launcher, data_dir, click.echo)
    finally:
        launcher.stop_all()
    click.echo("stopped")
    sys.exit(status)


def _tell(context: click.Context, action: str, name: str, data_dir: Path | None, user: str) -> None:
    folder: Path = data_dir or context.obj
    try:
        sys.exit(ask_launcher(folder, action, name, click.echo, user))
    except (LauncherNotRunning, FileNotFoundError):
        raise click.ClickException(
            f"no cluster runs in {folder.absolute()}. Start it with 'tercet cluster', or name the folder of "
            f"the one that runs with --data-dir: its greeting says where the data is"
        ) from None


def _add_command(action: str, text: str) -> None:
    """One command for another shell; all but ``status`` take a member's name."""

    @click.option("--data-dir", default=None, type=click.Path(path_type=Path),
                  help="Folder of the cluster's data.")  # fmt: skip
    @click.pass_context
    def call(context: click.Context, data_dir: Path | None, name: str = "", user: str = "") -> None:
        if user and ":" not in user:
            user += ":" + click.prompt("Password", hide_input=True, err=True)
        _tell(context, action, name, data_dir, user)

    if action != "status":
        call = click.argument("name")(call)
    if action == "replace":
        call = click.option("--user", default="", metavar="NAME[:PASSWORD]",
                            help="With authentication on: a user with the role root.")(call)  # fmt: skip
    cluster.command(action, help=text)(call)


for _action, _text in {
    "kill": "Kill member NAME at once, as when its power fails.",
    "pause": "Have member NAME stand still: its connections stay, and nobody answers.",
    "start": "Start member NAME again after its end, or let it go on after a pause.",
    "replace": "Put a new member with an empty disk in the place of NAME, whose data goes.",
    "status": "Show who runs, who leads, and how many losses the cluster bears.",
}.items():
    _add_command(_action, _text)
