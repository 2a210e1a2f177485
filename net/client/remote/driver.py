"""Carry out the effects of one ``Endpoint`` on the loop of the application."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from trio.lowlevel import enable_ki_protection

from tercet.core.errors import TercetError
from tercet.core.remote.callee import Task
from tercet.core.remote.endpoint import (
    ConfirmMember,
    Endpoint,
    OpenShortcut,
    RenewToken,
    ReplaceLink,
    Request,
    SendReport,
)
from tercet.core.remote.packets import (
    CONTROL_BYTES_MAX,
    REPORT,
    Link,
    MethodCalls,
    ProtocolError,
    Report,
    packet,
)
from tercet.net.real.client_world import process_name

from ..rpc.client import RpcClient
from .attachment import Attachment
from .loop import ApplicationLoop, Writer
from .method import RemoteMethod
from .metrics import MethodMetrics

LOGGER: Final = logging.getLogger("tercet.remote")


class TaskRunner(Protocol):
    """The part of ``MethodRunner`` that the driver calls."""

    def start_tasks(self) -> None: ...

    def cancel_tasks(self, tasks: Sequence[Task]) -> None: ...


class _Wire(NamedTuple):
    writer: Writer
    on_retired: Callable[[], object]  # may be called more than once


class EndpointDriver:
    """One endpoint and its links. Only its loop may use it.

    Attributes:
        is_closed: The client was closed.
    """

    def __init__(self, client: RpcClient, loop: ApplicationLoop) -> None:
        secret = client.world.rng.stream("secret/endpoint").randbytes(16)
        self.client = client
        self.loop = loop
        self.now = client.world.clock.monotonic
        self.endpoint = Endpoint(secret, client.request_timeout, self._token)
        self.attachment = Attachment(client, secret, loop, self._check_member)
        self.metrics = defaultdict[RemoteMethod[..., Any, Any], MethodMetrics](MethodMetrics)
        self.is_closed = False
        self._host: TaskRunner
        self._before_tick: Callable[[], None]
        self._wires: dict[Link, _Wire] = {}
        self._newest_link: Link | None = None
        self._is_flushing = False

    def start(self, host: TaskRunner, before_tick: Callable[[], None]) -> None:
        """Open a link, and keep one until the client is closed."""
        self._host = host
        self._before_tick = before_tick
        self.loop.start(self, self.attachment.run)

    def _token(self) -> str:
        return dict(self.client.metadata).get("token", "")

    async def _renew_token(self) -> None:
        with suppress(TercetError):  # the calls end with their timeout, and each retry gets here again
            await self.client.renew_token()

    def _check_member(self) -> None:
        self.endpoint.check_member()
        self.flush()

    # What the loop calls.

    def add_link(self, writer: Writer, on_retired: Callable[[], object], shortcut_to: int) -> Link:
        """Open circuits on a new link from now on. ``shortcut_to`` is a member, or 0 for the main link."""
        if shortcut_to:
            link = self.endpoint.add_shortcut(shortcut_to)
        else:
            link = self._newest_link = self.endpoint.add_link()
        self._wires[link] = _Wire(writer, on_retired)
        self.flush()
        return link

    def remove_link(self, link: Link) -> None:
        """End the calls and the tasks on a link, and close its pipe. A repeat does nothing."""
        wire = self._wires.pop(link, None)
        if wire is not None:
            wire.writer.close()
            wire.on_retired()
            self.endpoint.remove_link(link, "the connection to this process's member has ended")
            self.flush()

    def on_data(self, link: Link, data: bytes) -> None:
        """Handle bytes from a link."""
        endpoint = self.endpoint
        try:
            endpoint.receive(link, data, self.now())
        except ProtocolError as problem:
            LOGGER.warning("closing the link to a member: %s", problem)
            self.remove_link(link)
        for request in endpoint.take_requests():
            self._carry_out(request)
        self.flush()

    def _carry_out(self, request: Request) -> None:
        match request:
            case RenewToken():
                self.loop.start_on_client(self._renew_token)
            case ConfirmMember():
                self.loop.start_on_client(self.attachment.confirm_member)
            case SendReport(link):
                self._report_open_calls(link)
            case ReplaceLink(link) if link in self._wires:
                self._wires[link].on_retired()
            case OpenShortcut(member) if self.attachment.claim_shortcut(member):
                self.loop.start_on_client(partial(self.attachment.run_shortcut, member))

    def _report_open_calls(self, link: Link) -> None:
        methods = tuple(
            MethodCalls(method.service, method.name, metrics.open_tasks, metrics.open_calls)
            for method, metrics in self.metrics.items()
            if metrics.open_tasks or metrics.open_calls
        )
        report = packet(REPORT, body=Report(process_name(self.client.world), methods))
        # The member of a shortcut takes it for another endpoint. Any member closes a link for a long packet.
        if link is not self._newest_link or len(report) > CONTROL_BYTES_MAX:
            report = packet(REPORT, body=Report(process=""))
        link.send(report)

    def tick(self) -> None:
        """Let ``TICK_SECONDS`` pass."""
        self._before_tick()
        for link in self.endpoint.tick(self.now()):
            self.remove_link(link)
        for request in self.endpoint.take_requests():
            self._carry_out(request)
        self.flush()

    def close(self) -> None:
        """End all calls and tasks, because the client is closed."""
        self.is_closed = True
        self.endpoint.close("the client was closed")
        for link in list(self._wires):
            self.remove_link(link)
        self.flush()

    @enable_ki_protection
    def flush(self) -> None:
        """Carry out all effects. An embedded member may respond at once, which only adds to them."""
        if self._is_flushing:
            return
        self._is_flushing = True
        endpoint = self.endpoint
        try:
            while work := endpoint.next_work():
                if work == "flush":
                    for link, data in endpoint.flush(self.now()):
                        if wire := self._wires.get(link):
                            wire.writer.write(data)
                elif work == "wake":
                    for owner in endpoint.take_changed():
                        self.loop.wake(owner)
                elif work == "start":
                    self._host.start_tasks()
                else:
                    self._host.cancel_tasks(endpoint.take_cancelled())
        finally:
            self._is_flushing = False
