"""A link as a connection that ``BaseConnector`` opens and ``MemberCheck`` checks, on the client's loop."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from math import inf

import trio

from tercet.core.errors import TercetError
from tercet.core.remote.packets import MAGIC, Welcome
from tercet.net.connections.dial import Dialer
from tercet.net.connections.pipes import ConnectionPipe, Pipe, greet
from tercet.net.world import Connection

from ..rpc.client import RpcClient
from ..rpc.connector import BaseConnector
from ..rpc.identity import OtherCluster
from ..rpc.member_check import HasBacklog
from ..rpc.retry import RETRY_SECONDS, RETRY_SECONDS_MAX
from .loop import ApplicationLoop


@dataclass(eq=False)
class MemberLink:
    """A greeted link. The endpoint's loop runs its pipe from its adoption on.

    Attributes:
        serves_checks: False for a member of version 0.3.
        retired: Set once it takes no further circuit.
    """

    connector: LinkConnector
    url: str
    pipe: Pipe
    serves_checks: bool = True
    retired: trio.Event = field(default_factory=trio.Event)
    _checked: trio.Event = field(default_factory=trio.Event)
    _sent_at: float = inf  # when the endpoint's loop has sent the first check that ``_checked`` waits for

    @property
    def usable(self) -> bool:
        return not self.retired.is_set()

    def retire(self) -> None:
        """Ask for another link. The endpoint uses this one until then, and for its open calls."""
        self.retired.set()

    def close(self, reason: str = "") -> None:
        """Close a link that was never adopted."""
        if isinstance(self.pipe, ConnectionPipe):
            self.pipe.connection.close()
        self.pipe.close()

    async def wait_until_served(self) -> None:
        """See ``Checked``. A link that is not adopted is a hedge, whose greeting has included the read."""
        connector = self.connector
        clock = connector.world.clock
        if not self.serves_checks:  # only the checks of the gRPC connection can tell
            while not connector.may_share_endpoint(self.url):
                await clock.sleep(RETRY_SECONDS_MAX)
        elif self is connector.latest:
            if self._checked.is_set():
                self._checked = trio.Event()
                self._sent_at = inf
            checked = self._checked
            while not checked.is_set():
                connector.loop.from_client(self._send_check)
                with clock.timeout(RETRY_SECONDS_MAX):
                    await checked.wait()

    def _send_check(self) -> None:
        self._sent_at = min(self._sent_at, self.connector.world.clock.monotonic())
        self.connector.check_member()

    def on_checked(self) -> None:
        self._checked.set()

    def detecting_backlog(self) -> AbstractContextManager[HasBacklog]:
        """See ``Checked``. While the program blocks its asyncio loop, another member would not help."""
        now = self.connector.world.clock.monotonic
        return nullcontext(lambda seconds: self.serves_checks and now() < self._sent_at + seconds)

    def move_retryable_calls(self) -> None:
        """Do nothing: the endpoint moves the calls that have not left when it gets the next link."""


class LinkConnector(BaseConnector[MemberLink]):
    """Opens the links of one endpoint, to the endpoints of its client. See ``Attachment``."""

    def __init__(
        self, client: RpcClient, secret: bytes, loop: ApplicationLoop, check_member: Callable[[], None]
    ) -> None:
        settings = client.connector.settings
        super().__init__(client.world, replace(settings, on_unreachable=None))
        self.loop = loop
        self.check_member = check_member
        # With "h2", a proxy that terminates TLS would expect HTTP/2.
        self.dialer = Dialer(client.world, settings.tls, protocols=("http/1.1",))
        self._client = client
        self._secret = secret
        self._has_dialed = False  # since the start or the last restore
        self._linked = trio.Event()

    @contextmanager
    def running(self, nursery: trio.Nursery) -> Iterator[None]:
        """Dial in ``nursery`` during the block."""
        self.start(nursery)
        self._client.on_restore.append(self._on_restore)
        try:
            yield
        finally:
            self._client.on_restore.remove(self._on_restore)
            self.tasks.cancel()

    def _on_restore(self) -> None:
        self._has_dialed = False
        self.rotate()

    async def connection(self) -> MemberLink:
        """See ``BaseConnector``. The first link goes to the endpoint of the client's gRPC connection."""
        client = self._client
        if not self._has_dialed and client.attach_locally is None:
            with suppress(TercetError):  # the greeting rejects another cluster too
                await client.connection()
            self.endpoints.replace(client.endpoints)
            self.endpoints.position = client.connector.endpoints.position
        self._has_dialed = True
        return await super().connection()

    def _on_adopted(self, connection: MemberLink) -> None:
        self.tasks.start_soon(self.loop.run_link, connection.pipe, connection.retired, 0)
        self._linked.set()
        self._linked = trio.Event()

    async def wait_until_linked(self) -> None:
        """Wait until ``connection``, in another task, has a link."""
        if self.current is None:
            await self._linked.wait()

    async def next_error(self, url: str) -> OSError | None:
        """Wait until another attempt on an endpoint has failed. Return None if any has succeeded."""
        previous = self.endpoints.errors.get(url)
        while (error := self.endpoints.errors.get(url)) is previous:
            await self.world.clock.sleep(RETRY_SECONDS)
        return error

    def may_share_endpoint(self, url: str) -> bool:
        """Return False if the client has a gRPC connection, and that is to another endpoint than ``url``."""
        connector = self._client.connector
        return connector.current is None or connector.endpoints.selected.url == url

    async def open_shortcut(self, url: str, secret: bytes) -> Pipe:
        """Return a greeted link to a URL that need not be an endpoint. Raises ``OSError``."""
        with self.world.clock.timeout(self.settings.keepalive.dial):
            connection, _ = await self._greet(url, self.endpoints.lap, secret, is_hedge=False)
            return ConnectionPipe(connection)
        raise TimeoutError("no response")

    async def _dial(self, url: str, authority: str, lap: int) -> MemberLink:
        if self._client.attach_locally is not None:
            return MemberLink(self, url, self._client.attach_locally(self._secret))
        self.endpoints.replace(self._client.endpoints)  # they may follow the member list
        connection, welcome = await self._greet(url, lap, self._secret, is_hedge=self.current is not None)
        return MemberLink(self, url, ConnectionPipe(connection), welcome.serves_checks)

    async def _greet(
        self, url: str, lap: int, secret: bytes, *, is_hedge: bool
    ) -> tuple[Connection, Welcome]:
        """Return a greeted connection to a member of the client's cluster. Raises ``OSError``."""
        connection = await self.dialer.dial(url, first_address=lap)
        try:
            welcome = await greet(connection, prefix=MAGIC, secret=secret, is_hedge=is_hedge)
            if not self._client.connector.is_own_cluster(welcome.cluster_id, welcome.incarnation):
                raise OtherCluster(
                    f"it belongs to the cluster {welcome.cluster_id:x}, incarnation {welcome.incarnation:x}"
                )
        except BaseException:
            connection.close()
            raise
        return connection, welcome
