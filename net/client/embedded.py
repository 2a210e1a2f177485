"""A member inside of the caller's own program, and a client that reaches it without a connection.

It is the member that ``tercet`` runs as a process, started by the same function with the same flags. What
belongs to a process (signals, the garbage collector, its exit status) stays the program's own.
"""

from __future__ import annotations

import gc
import shlex
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace

import trio

from tercet.core.errors import TercetError
from tercet.core.statemachine.declare import StateMachine
from tercet.core.statemachine.definition import Definition, definition_of

from ..cli.server.command_line import parse
from ..command_hints import command
from ..config import MemberConfig
from ..member import RunningMember, run_member
from ..proxies.v2.server import starts_as_proxy
from ..real.member_world import member_world
from ..real.stuck_calls import log_stuck_calls
from ..startup.recovery_hints import describe, way_out
from ..startup.state_machine_loader import find_machines
from ..tasks import beside
from ..world import CURRENT_WORLD, World
from .client import Client
from .rpc.in_process import LocalClient

__all__ = ["MemberStopped", "member"]


class MemberStopped(TercetError):
    """The member in this program could not start, or had to stop; the text says why, and what helps.

    A body that was under way was cancelled: what it had asked for may have been done, or may still be. The
    member's data is whole, and it goes on from there when it is started again.

    Example::

        try:
            async with tercet.member("n1", data_dir="n1.data") as own:
                await own.put("greeting", "hello")
        except tercet.MemberStopped as error:
            print(error)  # such as: listen tcp 127.0.0.1:2380: bind: address already in use
    """


@asynccontextmanager
async def member(
    name: str = "default",
    *,
    machines: Iterable[type[StateMachine]] = (),
    timeout: float = 5.0,
    user: str = "",
    password: str = "",
    **flags: object,
) -> AsyncIterator[Client]:
    """Run a member of a cluster in this program, for ``async with``, on Trio; gives a client of its own.

    The body begins when the member has caught up with a leader, and in a new cluster with ``machines`` when
    all members have started; only ``trio.fail_after`` bounds the wait. When the body ends, the member stops.
    Others reach the member on its ports meanwhile, as any other. It shares the program's only loop: who
    blocks that for an election timeout makes the others elect another leader.

    Example::

        class Counter(tercet.StateMachine):
            value: int = 0

            @tercet.command
            def add(self, n: int) -> int:
                self.value += n
                return self.value

        async with tercet.member("n1", data_dir="n1.data", machines=[Counter]) as db:
            assert await db.call(Counter.add, 1) == 1

    Args:
        name: Unique in the cluster.
        machines: State machines that the cluster's members have.
        timeout: Seconds that a call may take, > 0.
        user: For a cluster with users.
        password: The user's.
        flags: Those of ``tercet --help``, which are etcd's, as in ``data_dir="n1.data"``; lists may be given
            as such. Where ``initial_cluster`` says where this member is, it listens there for the others.
            Only what is worth a warning is logged, unless ``log_level`` says otherwise.

    Raises:
        MemberStopped: It could not start, had to stop, or was removed from the cluster.
        ValueError: A flag is wrong, or two contradict each other.
        RuntimeError: The caller does not run on Trio.
    """
    if not trio.lowlevel.in_trio_run():
        raise RuntimeError("a member runs in programs on Trio: start `tercet` beside this one, and connect")
    if timeout <= 0:
        raise ValueError(f"need a timeout > 0 seconds, got {timeout}")
    here = CURRENT_WORLD.get(None)
    own = _open({"name": name, "log_level": "warn", **flags}, tuple(map(definition_of, machines)), here)
    with log_stuck_calls(own.world.probe) if own.config.machines and here is None else nullcontext():
        async with beside(own.run):
            running = await own.begun()
            client = LocalClient(
                own.world, running.methods, own.config.advertise_client_urls,
                request_timeout=timeout, login=(user, password) if user else None,
            )  # fmt: skip
            async with Client(client) as db:
                try:
                    yield db
                except Exception as error:
                    if running.node.is_ending and _is_answer(error):
                        await trio.sleep_forever()  # until the member has ended, which says why
                    raise


def _is_answer(error: Exception) -> bool:
    """A call of the client ended in it, or several did."""
    return isinstance(error, TercetError) or (
        isinstance(error, ExceptionGroup) and error.split(TercetError)[1] is None
    )


def _open(flags: dict[str, object], machines: tuple[Definition, ...], world: World | None) -> _Own:
    """Read the flags, and make what is to run; ``world`` None: on this machine."""
    words = _command_line(flags)
    startup = parse(words, {})
    config = replace(startup.config, machines=(*machines, *find_machines(startup.machines)))
    try:
        world = world or member_world(config)
    except OSError as problem:
        raise MemberStopped(describe(problem)) from problem
    if startup.show or starts_as_proxy(world, config):
        raise ValueError(f"these flags start no member: {shlex.join(words)}")
    for warning in startup.warnings:
        world.probe.log("warn", warning)
    seed = config.seed or world.rng.stream("member").getrandbits(56) | 1
    return _Own(world, replace(config, seed=seed), words)


def _command_line(flags: dict[str, object]) -> list[str]:
    """The flags as ``tercet`` takes them, with what follows from others."""
    texts = {flag: _text(value) for flag, value in flags.items() if value is not None}
    places = [part.strip().partition("=") for part in texts.get("initial_cluster", "").split(",")]
    own = [url for one, _, url in places if one == texts["name"]]
    if own:
        texts.setdefault("initial_advertise_peer_urls", ",".join(own))
        texts.setdefault("listen_peer_urls", ",".join(own))
    clients = texts.get("listen_client_urls", "")
    if clients and "//0.0.0.0:" not in clients and "//[::]:" not in clients:
        texts.setdefault("advertise_client_urls", clients)
    return [f"--{flag.replace('_', '-')}={text}" for flag, text in texts.items()]


def _text(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, (list, tuple)):
        return ",".join(map(_text, value))
    return str(value)


class _Own:
    """The member while it runs."""

    def __init__(self, world: World, config: MemberConfig, words: list[str]) -> None:
        self.world = world
        self.config = config
        self._words = words
        self._running: RunningMember | None = None
        self._ready = trio.Event()
        #: A new cluster's machines can be called once all its members have come.
        self._waits_for_all = bool(config.machines) and not world.disk.exists(config.log_folder)

    async def begun(self) -> RunningMember:
        """Wait until the member is ready and has a state at least as new as before its restart."""
        await self._ready.wait()
        assert self._running is not None
        await self._running.ready.wait()
        return self._running

    def started(self, value: RunningMember | None = None) -> None:
        """See ``trio.TaskStatus``."""
        assert value is not None
        self._running = value
        value.node.on_members.append(self._look)
        self._look()

    def _look(self) -> None:
        assert self._running is not None
        members = self._running.node.members()
        have_come = bool(members) and all(one.client_urls for one in members)
        if have_come or not self._waits_for_all:
            self._ready.set()

    async def run(self) -> None:
        """Run until cancelled; ends in ``MemberStopped`` otherwise."""
        try:
            await run_member(self.world, self.config, task_status=self)
        except (OSError, TercetError) as problem:
            steps = way_out(problem, self.world.disk, self.config, command, self._words)
            raise MemberStopped("\n".join(filter(None, (describe(problem), steps)))) from problem
        finally:
            gc.unfreeze()  # ``storage.collector`` has hidden what the member held, which can go now
        raise MemberStopped(
            f"{self.config.name} was removed from the cluster. Its data in {self.config.data_dir} is of no "
            "use any more: remove it before a new member begins there"
        )
