"""A feature: a client that uses one part of the product, below names of its own, and knows every answer.

What it does is a *scene*: a function that draws calls, keeps a plain model of what they must have done, and
compares each answer with it as a whole. Nobody else touches its names, so nothing has to be searched. An
unknown outcome ends a scene; the next one begins with new names. What a scene has left behind is looked at
when the next one begins (``later``): members may have crashed, or got a snapshot, by then. After healing one
more scene has to come to its end, so that every feature has judged something.

A feature's calls are in the history as ``kind.call``; what cannot be is the ``error`` of an answered one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

import trio

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown, Rejected, TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.rpc_errors import Status as Code
from tercet.jepsen_like.history.format import Operation
from tercet.sim.faults.operator import LOGIN, logged_in

from ..recorder import Recorder

if TYPE_CHECKING:
    from tercet.net.client.rpc import RpcClient
    from tercet.sim.run import ClientContext

__all__ = ["Anomaly", "FeatureClient", "Indeterminate", "Scene"]

T = TypeVar("T")

_CALL_SECONDS: Final = 2.0
_LAST_TRIES: Final = 3
#: Refusals that tell of the cluster's state, or of authentication that is being turned on or off.
_PASSING: Final = frozenset(
    error.message
    for error in vars(rpc_errors).values()
    if isinstance(error, RpcError)
    and error.code in (Code.UNAVAILABLE, Code.UNAUTHENTICATED, Code.RESOURCE_EXHAUSTED)
) | {
    error.message
    for error in (
        rpc_errors.NOT_PROPOSED, rpc_errors.NOT_LEADER, rpc_errors.AUTH_NOT_ENABLED,
        rpc_errors.AUTH_OLD_REVISION, rpc_errors.USER_EMPTY,
    )
}  # fmt: skip
#: Refusals that tell of a lease that has ended, which clocks that leap do at any time.
_ENDED: Final = (
    rpc_errors.LEASE_NOT_FOUND, rpc_errors.MUTEX_SESSION_EXPIRED, rpc_errors.ELECTION_NOT_LEADER,
    rpc_errors.ELECTION_NO_LEADER,
)  # fmt: skip


class Indeterminate(Exception):
    """What became of a call is not known, or says nothing; the scene is over."""


class Anomaly(Exception):
    """An answer that cannot be."""


class FeatureClient:
    """One feature on one client's machine.

    Args:
        kind: its name in histories.
        client: entered; may do everything when authentication is on.
    """

    def __init__(self, kind: str, recorder: Recorder, setting: ClientContext, client: RpcClient) -> None:
        self.kind, self.recorder, self.setting, self.client = kind, recorder, setting, client
        self.draw = setting.world.rng.stream(f"features/{kind}")
        self.clock = setting.world.clock
        self.judged = 0
        self.patience = setting.patience
        self.known_until = inf  # true seconds: what is answered later says nothing
        self.later: Callable[[], Awaitable[None]] | None = None  # looks at what the last scene has left
        self.last = False  # nothing is broken any more, and nothing comes after this scene
        self._doubt = ""  # why the last scene has not come to its end

    def name(self) -> str:
        """A name that nobody has had."""
        return f"g/{self.kind}/{self.recorder.time(self.setting.now()):x}"

    @property
    def now(self) -> float:
        """True virtual time, seconds."""
        return self.setting.now() / 1e9

    @property
    def leaping(self) -> bool:
        """Clocks may leap anywhere: leases end whenever they like."""
        return self.fast_clocks >= 1

    @property
    def fast_clocks(self) -> float:
        """See ``history.Header``."""
        return self.recorder.header.fast_clocks

    # -- calls ------------------------------------------------------------------------------------

    async def ask(
        self, f: str, call: Callable[[], Awaitable[T]], *, key: str = "", value: str | int | None = None
    ) -> T:
        """Make a call that must succeed; its answer.

        Raises:
            Doubt: there was none.
            Wrong: it was refused for what it asked.
        """
        answer = await self.answer(f, call, key=key, value=value)
        if isinstance(answer, RpcError):
            raise Anomaly(f"{f} {key} was refused: {answer}")
        return answer

    async def refused(
        self,
        f: str,
        call: Callable[[], Awaitable[object]],
        expected: RpcError,
        *,
        key: str = "",
        value: str | int | None = None,
    ) -> None:
        """Make a call that must be refused so. Raises as ``ask``."""
        answer = await self.answer(f, call, key=key, value=value)
        if not isinstance(answer, RpcError):
            raise Anomaly(f"{f} {key} was not refused as {expected.message!r}, but answered {answer}")
        self.same(f"the refusal of {f} {key}", answer.message, expected.message)

    async def answer(
        self,
        f: str,
        call: Callable[[], Awaitable[T]],
        *,
        key: str = "",
        value: str | int | None = None,
        client: RpcClient | None = None,
    ) -> T | RpcError:
        """Make a call; its answer, or why it was refused. ``client``: whose it is, if not the feature's own.

        Raises:
            Doubt: neither is known, or the refusal says nothing about the call.
        """
        found: list[T | RpcError] = []
        times = 0

        async def act() -> int:
            nonlocal times
            times += 1
            try:
                found.append(answer := await logged_in(client or self.client, call))
                return _revision_in(answer)
            except RpcError as error:
                if isinstance(error, Rejected) and error.message not in _PASSING:
                    found.append(error)
                raise

        asked = Operation(self.setting.number, f"{self.kind}.{f}", 0, key=key, value=value)
        await self.recorder.once(asked, act, self.setting.now)  # what is done twice has another answer
        if not found:
            raise Indeterminate(self.recorder.last_error)
        if times > 1:
            raise Indeterminate("it was asked for again: the first time may have counted, too")
        if self.now > self.known_until:
            raise Indeterminate("the answer came too late to be judged")
        return found[0]

    async def together(self, *actions: Callable[[], Awaitable[object]]) -> None:
        """Do all of these at the same time; when all have ended, raise what one has raised, if any has:
        what is wrong rather than what is not known."""
        problems: list[Exception] = []

        async def act(action: Callable[[], Awaitable[object]]) -> None:
            try:
                await action()
            except (Indeterminate, Anomaly, TercetError) as problem:
                problems.append(problem)

        async with trio.open_nursery() as nursery:
            for action in actions:
                nursery.start_soon(act, action)
        if problems:
            raise next((problem for problem in problems if isinstance(problem, Anomaly)), problems[0])

    # -- judging ----------------------------------------------------------------------------------

    def same(self, what: str, found: object, wanted: object) -> None:
        """Compare; raises ``Anomaly`` with both when they differ."""
        self.judged += 1
        if found != wanted:
            raise Anomaly(f"{what}: {_short(found)}, should be {_short(wanted)}")

    def must(self, holds: bool, what: str) -> None:
        """Raise ``Anomaly`` unless it holds."""
        self.judged += 1
        if not holds:
            raise Anomaly(what)

    # -- scenes -----------------------------------------------------------------------------------

    async def visit(self, scene: Scene, pause_ms: int) -> None:
        """Play scenes until ``setting.stop``, and one more in peace; ends early with what is wrong.

        Args:
            pause_ms: the longest pause between two.
        """
        try:
            while not self.setting.stop.is_set():
                await self._play(scene)
                await self.clock.sleep(self.draw.randrange(1, pause_ms + 1) / 1000)
            self.last = True
            for _ in range(_LAST_TRIES):
                if await self._play(scene):
                    break
            else:
                self._judge_silence()
        except Anomaly as wrong:
            self.tell("wrong", error=str(wrong))
        self.tell("judged", value=self.judged)

    def _judge_silence(self) -> None:
        """No scene comes to its end any more. Clocks may leap, a database may be full, and real machines may
        take their time."""
        if not self.leaping and self._doubt != rpc_errors.NO_SPACE.message and self.patience <= 1:
            raise Anomaly(f"nothing comes to an end though all is healed: {self._doubt}")

    async def _play(self, scene: Scene) -> bool:
        """True when it came to its end."""
        try:
            await self._look_back()
            await scene(self)
            if self.last:
                await self._look_back()
        except (Indeterminate, OutcomeUnknown) as doubt:
            self._doubt = str(doubt)
            return False
        except TercetError as error:
            self._doubt = str(error)
            if str(error) in _PASSING or not isinstance(error, RpcError):
                return False
            if self.leaping and error in _ENDED:
                return False
            raise Anomaly(str(error)) from error
        return True

    async def _look_back(self) -> None:
        self.known_until = inf
        later, self.later = self.later, None
        if later is not None:
            await later()
            self.known_until = inf

    def tell(self, f: str, *, key: str = "", value: str | int | None = None, error: str = "") -> None:
        """Put something into the history that has just happened; ``error``: it must not have."""
        begin, end = (self.recorder.time(self.setting.now()) for _ in range(2))
        number, name = self.setting.number, f"{self.kind}.{f}"
        self.recorder.note(Operation(number, name, begin, end, "ok", key=key, value=value, error=error))


Scene: TypeAlias = Callable[[FeatureClient], Awaitable[None]]


async def be_feature(
    kind: str, scene: Scene, pause_ms: int, recorder: Recorder, setting: ClientContext
) -> None:
    """Be one feature until ``setting.stop``, and a few seconds longer."""
    async with setting.client(request_timeout=_CALL_SECONDS, login=LOGIN) as client:
        await FeatureClient(kind, recorder, setting, client).visit(scene, pause_ms)


def _revision_in(answer: object) -> int:
    """The revision that an answer's header tells; 0: it has none."""
    return getattr(getattr(answer, "header", None), "revision", 0)


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) < 600 else f"{text[:600]}..."
