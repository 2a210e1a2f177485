"""The caller's side of an endpoint: find the instance of a key, and send a call until it may have started."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

from trio.lowlevel import enable_ki_protection

from tercet.core.errors import OutcomeUnknown, Rejected, Unavailable
from tercet.core.remote.caller import Call
from tercet.core.remote.frames import Outcome
from tercet.core.rpc_errors import Status
from tercet.net.connections.backoff import Backoff

from ..rpc.errors import rpc_error
from ..rpc.lifetime import ClientClosed
from .directory import Directory, Route
from .driver import EndpointDriver
from .failure import RemoteError, raise_failure
from .method import RemoteMethod
from .registration import ServedKeys

#: After one of these, the method has not started and never will, so the call may be sent again.
_NOT_STARTED: Final = frozenset(
    {Outcome.ABSENT, Outcome.BUSY, Outcome.NOT_SENT, Outcome.DENIED, Outcome.UNAUTHENTICATED}
)
_REASONS: Final = {
    Outcome.ABSENT: "its instance has ended, and has no successor yet",
    Outcome.BUSY: "its process runs too many calls",
}
_FIRST_RETRY_SECONDS: Final = 0.005

AnyMethod = RemoteMethod[..., Any, Any]


class CallSender:
    """The calls of one endpoint."""

    def __init__(self, driver: EndpointDriver, keys: ServedKeys) -> None:
        self.driver = driver
        self.loop = driver.loop
        self._keys = keys
        self._waiting = 0  # the calls in ``begin``

    @enable_ki_protection
    async def begin(self, key: str, method: AnyMethod, declaration: bytes, arguments: bytes) -> Call:
        """Return a call that has ended, or a stream that has started. A cancellation waits for the task.

        Raises:
            Unavailable: It could not be started within the client's timeout.
            Rejected: The user lacks a permission, or cannot log in.
        """
        driver = self.driver
        loop = self.loop
        service = method.service  # raises before any wait, so that a report of open calls can read it too
        await loop.check_cancelled()
        directory = self._keys.directory(service)
        now = driver.now()
        deadline = now + driver.client.request_timeout
        backoff: Backoff | None = None
        self._waiting += 1
        try:
            while True:
                if driver.is_closed:
                    raise ClientClosed
                route = directory.find(key)
                call = None
                if route is not None:
                    circuit = driver.endpoint.caller(route.endpoint, service, now)
                    call = circuit.start(route.instance, declaration, arguments, deadline)
                    call.route = (directory, key, route)
                    # A lone call gains nothing from a batch. Other callers may be about to add theirs.
                    if self._waiting == 1:
                        driver.flush()
                    else:
                        loop.flush_soon()
                    try:
                        while call.outcome is None and not call.has_started:
                            await loop.wait(call)
                    except BaseException as error:
                        await self.cancel(call, error)
                        raise
                    if call.has_started or call.outcome not in _NOT_STARTED:
                        return call
                backoff = backoff or Backoff(driver.client.world, _FIRST_RETRY_SECONDS)
                self._check_retry(f"{method} at {key!r}", directory, call, deadline)
                if call is not None and call.outcome is Outcome.UNAUTHENTICATED:
                    await loop.on_client(partial(self._log_in, deadline))
                await self._pause(directory, key, route, deadline, backoff)
                now = driver.now()
        finally:
            self._waiting -= 1

    def _check_retry(self, name: str, directory: Directory, call: Call | None, deadline: float) -> None:
        """Raise the error of a call that has not started, unless another attempt may succeed in time."""
        driver = self.driver
        if call is None:
            is_loaded = directory.revision > 0
            reason = (
                "no process serves that key with this class" if is_loaded else "no member has listed keys"
            )
        else:
            assert call.outcome is not None
            reason = _REASONS.get(call.outcome) or call.value.decode(errors="replace")
            if call.outcome is Outcome.DENIED:
                raise rpc_error(Status.PERMISSION_DENIED, f"{name} was not run: permission denied: {reason}")
            if call.outcome is Outcome.UNAUTHENTICATED and not driver.client.has_login:
                raise rpc_error(
                    Status.UNAUTHENTICATED, f"{name} was not run: the client has no user; {reason}"
                )
        if driver.now() >= deadline:
            reason = driver.attachment.problem or reason
            raise Unavailable(f"{name} was not run within {driver.client.request_timeout:g} s: {reason}")

    async def _log_in(self, deadline: float) -> None:
        """Wait for a new token. Raises ``RpcRejected`` if the password is no longer valid."""
        client = self.driver.client
        seconds = max(deadline - self.driver.now(), 0.0)
        with client.world.clock.timeout(seconds), suppress(Unavailable, OutcomeUnknown):
            await client.renew_token()

    async def _pause(
        self, directory: Directory, key: str, route: Route | None, deadline: float, backoff: Backoff
    ) -> None:
        """Wait until the key has another instance, or until it is time to try ``route`` again."""
        seconds = deadline - self.driver.now()
        if route is not None:
            seconds = min(seconds, backoff.next_delay())
        await self.loop.on_client(partial(directory.wait_for_change, key, route, max(seconds, 0.0)))
        await self.loop.check_cancelled()

    def withdraw_moved(self) -> None:
        """End the waits for processes that do not respond, if their keys have other instances by now."""
        for call in self.driver.endpoint.unanswered_calls():
            directory, key, route = call.route
            if directory.find(key) != route:
                call.circuit.withdraw(call, "its process does not respond")

    async def cancel(self, call: Call, cause: BaseException | None) -> None:
        """Cancel a call, and wait for the end of its task, as a nursery does."""
        if call.outcome is None:
            call.circuit.cancel(call, self.driver.now())
            if isinstance(cause, GeneratorExit) and not self.loop.is_running_here():
                return  # the garbage collector closes the caller, which can wait for nothing
            self.driver.flush()
            await self.loop.wait_shielded(call, lambda: call.outcome is not None)


def raise_error_of(call: Call, key: str, method: AnyMethod) -> NoReturn:
    """Raise the exception of a call that may have started, and has not returned."""
    name = f"{method} at {key!r}"
    if call.outcome is Outcome.FAILED:
        raise_failure(call.value, name, method.function.__module__)
    reason = call.value.decode(errors="replace") if call.outcome is Outcome.LOST else "its instance has ended"
    raise OutcomeUnknown(f"{name} was interrupted, and may have had effects: {reason}")


def outcome_label(error: BaseException) -> str:
    """Return the label ``outcome`` of a call that has raised."""
    if isinstance(error, RemoteError):
        return "failed"
    if isinstance(error, OutcomeUnknown):
        return "unknown"
    if isinstance(error, Unavailable):
        return "unavailable"
    return "rejected" if isinstance(error, Rejected) else "cancelled"
