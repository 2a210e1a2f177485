"""``serve``, ``at`` and ``served`` of one client, which has an endpoint for each loop that uses them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from tercet.core.remote.keys import Address, address_of, check_key, end_of, service_prefix
from tercet.net.real.client_world import process_name

from ...statemachine.jobs.options import check_seconds
from ..holding.attempt import Attempt
from ..holding.fencing import BLOCKS, UNFENCED, Block, handle_of, require_fence
from ..holding.handle import Fence, LockHandle
from ..holding.lease import check_ttl
from ..rpc.client import RpcClient
from .calls import CallSender
from .driver import EndpointDriver
from .hosting import Instance, MethodRunner
from .instance_handle import InstanceCalls
from .loop import ApplicationLoop
from .method import remote_methods, served_class, service_of
from .metrics import MethodMetrics, method_samples
from .registration import ServedKeys
from .served_class import ClassesInUse
from .target import Target

if TYPE_CHECKING:
    from tercet.net.telemetry.metrics import HistogramSample, Sample

_REMEDIES: Final = (
    "Pass held=held, so that the cluster rejects the write after a takeover. A remote method gets that handle"
    " if its first parameter is `held: tercet.LockHandle`. Or pass held=tercet.UNFENCED if the write may"
    " apply even then"
)


class _InstanceBlock(Block):
    """The body of a ``serve`` with a key. A further ``serve`` in it needs no ``held``."""


class LoopEndpoint:
    """The calls and the instances of one loop."""

    def __init__(self, client: RpcClient, keys: ServedKeys, loop: ApplicationLoop) -> None:
        self.driver = EndpointDriver(client, loop)
        self.calls = CallSender(self.driver, keys)
        self.host = MethodRunner(self.driver)
        keys.endpoints.add(self.driver.endpoint.id)
        self.driver.start(self.host, self.calls.withdraw_moved)


class ClientEndpoints:
    """The state of one client for calls between processes. Any thread may use it.

    Args:
        member_name: That of the embedded member; "" for a connected client.

    Attributes:
        client: It opens the links, and holds the keys.
        by_loop: The endpoints, by their loops.
        own_key: The key under which the process serves if it names none.
    """

    def __init__(self, client: RpcClient, member_name: str) -> None:
        self.by_loop: dict[Hashable, LoopEndpoint] = {}
        self.client = client
        self._keys = ServedKeys(client)
        self._classes = ClassesInUse()
        self._numbers = count(1)
        self._earlier_metrics = defaultdict[str, MethodMetrics](MethodMetrics)  # of ended endpoints
        # Two containers on one host can have the same name and process ID.
        suffix = client.world.rng.stream("secret/endpoint").getrandbits(32)
        self.own_key = member_name or f"{process_name(client.world)}:{suffix:08x}"
        client.metrics.sources.append(self._samples)

    def open_endpoint(self, name: Hashable, loop: ApplicationLoop) -> LoopEndpoint:
        """On a loop that has no open endpoint: create one."""
        self.forget_endpoint(name)
        local = self.by_loop[name] = LoopEndpoint(self.client, self._keys, loop)
        return local

    def forget_endpoint(self, name: Hashable) -> None:
        """On the client's loop: keep only the counters of an endpoint that has ended, if there is one."""
        local = self.by_loop.pop(name, None)
        if local is not None:
            for method, metrics in list(local.driver.metrics.items()):
                total = self._earlier_metrics[repr(method)]
                total.add(metrics)
                total.open_calls = total.open_tasks = 0

    def at(self, local: Callable[[], LoopEndpoint], key: str) -> Target:
        """See ``Client.at``. ``local`` returns the endpoint of the running loop."""
        check_key(key)
        return Target(lambda: local().calls, key)

    def serve(
        self,
        local: Callable[[], LoopEndpoint],
        target: object,
        key: str | None,
        held: Fence,
        ttl: int,
        grace: float,
    ) -> AbstractAsyncContextManager[Any]:
        """Check the arguments of ``Client.serve``, and return its block."""
        instance = Instance(target)
        check_ttl(ttl)
        grace = check_seconds("grace", grace)
        if key is not None:
            check_key(key)
            instance.key = key
            return self._serve_key(local, instance, held, _fence_of(held), ttl, grace)
        if handle_of(held) is not None:
            raise TypeError("serve with `held` needs a key: without one, the instance outlasts any lock")
        for method in remote_methods(instance.kind).values():
            if method.takes_held:
                raise TypeError(f"{method} takes `held`, so its instance must be served with a key")
        instance.key = self.own_key
        return self._serve_process(local, instance, ttl, grace)

    def _address(self, local: LoopEndpoint, instance: Instance) -> Address:
        return Address(instance.service, instance.key, local.driver.endpoint.id, next(self._numbers))

    @asynccontextmanager
    async def _serve_key(
        self, get_local: Callable[[], LoopEndpoint], instance: Instance, held: Any, fence: LockHandle | None,
        ttl: int, grace: float,
    ) -> AsyncIterator[LockHandle]:  # fmt: skip
        local = get_local()
        address = self._address(local, instance)
        served = served_class(instance.kind)
        calls = InstanceCalls(local.driver, local.host, instance, fence, grace)
        hold = self._keys.hold_key(address, served, fence, ttl, calls, local.driver.attachment)
        async with self._classes.serving(served), local.driver.loop.scope_on_client(hold) as own_handle:
            instance.held = handle = own_handle if fence is None else held
            with _InstanceBlock(f"the {instance.service} that is served as {instance.key!r}", _REMEDIES):
                async with local.host.hosting(address.instance, instance, grace):
                    yield handle

    @asynccontextmanager
    async def _serve_process(
        self, get_local: Callable[[], LoopEndpoint], instance: Instance, ttl: int, grace: float
    ) -> AsyncIterator[None]:
        local = get_local()
        address = self._address(local, instance)
        served = served_class(instance.kind)
        async with (
            self._classes.serving(served),
            local.driver.loop.scope_on_client(
                self._keys.hold_name(address, served, ttl, local.driver.attachment)
            ),
            local.host.hosting(address.instance, instance, grace),
        ):
            yield

    def _samples(self) -> Iterator[Sample | HistogramSample]:
        endpoints = list(self.by_loop.values())
        pairs = [pair for local in endpoints for pair in list(local.driver.metrics.items())]
        present = [(repr(method), metrics) for method, metrics in pairs]
        return method_samples([*self._earlier_metrics.items(), *present])


def _fence_of(held: Fence) -> LockHandle | None:
    """Return the handle that fences a takeover. Inside a lock or a task, it must not be omitted."""
    if held is None and all(type(block) is _InstanceBlock for block in BLOCKS.get() if block.is_open):
        held = UNFENCED
    fence = require_fence(held, "serve")
    if isinstance(fence, Attempt):
        raise TypeError("the held of a job protects only commands: pass held=tercet.UNFENCED to serve")
    return fence


async def served_keys(client: RpcClient, kind: type) -> list[str]:
    """See ``Client.served``."""
    prefix = service_prefix(service_of(kind))
    result = await client.get(prefix, range_end=end_of(prefix))
    wanted = served_class(kind)
    addresses = (address_of(row.key) for row in result.kvs if row.lease and wanted.includes_row(row.value))
    return sorted({address.key for address in addresses if address is not None})
