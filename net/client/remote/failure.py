"""The failure of a call, from the exception of a remote method to that of its caller."""

from __future__ import annotations

from enum import IntEnum
from traceback import walk_tb
from typing import Final, NoReturn

import msgspec

from tercet.core.errors import OutcomeUnknown, Rejected, Unavailable
from tercet.core.remote.keys import call_prefix
from tercet.core.wire.proto.machines_pb2 import CallFailure

from ...common.exception_groups import only_leaf
from ...common.user_errors import message_of
from ...statemachine.errors import (
    MESSAGE_CHARACTERS_MAX,
    encode_rejection,
    is_deliberate_rejection,
    typed_error_of,
)
from ..machines.method_rejections import raise_for_method
from ..recipes.task_errors import class_names, describe_error

_FRAMES_MAX: Final = 30
_OWN_MODULES: Final = ("tercet.core.", "tercet.net.")


class RemoteError(OutcomeUnknown):
    """A remote method has raised an exception that is not its own ``Rejected``. It may have had effects.

    The message has the class and the text of the exception, and a note has its frames. With authentication,
    the text and the frames need read permission on the prefix ``remote/CLASS/``. The serving process logs the
    exception to the logger ``tercet.remote``.

    If the method has let the rejection of a nested call or command escape, that is the ``__cause__``.

    Example::

        class Printer:
            @tercet.remote
            async def print(self, text: str) -> None:
                raise ConnectionError("the cable is loose")

        async with db.serve(Printer(), "lobby"):
            try:
                await db.at("lobby").call(Printer.print, "hello")
            except tercet.RemoteError as error:
                assert "the cable is loose" in str(error)
    """


class Kind(IntEnum):
    """What a ``Failure`` means for the caller."""

    REJECTED = 0  # the method has raised a rejection of its own
    RAISED = 1  # it has raised anything else
    REFUSED = 2  # it has not started
    UNREADABLE = 3  # it has returned, but the caller has another type for the result


class Failure(msgspec.Struct, frozen=True, array_like=True):
    """The value of ``Outcome.FAILED``."""

    kind: Kind
    message: str
    frames: str = ""
    #: The text and the JSON of the method's rejection, or of the nested one that it has let escape.
    rejection: tuple[str, str] | None = None

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


def refusal(reason: str, kind: Kind = Kind.REFUSED) -> Failure:
    """Return a failure that no exception of the method has caused."""
    return Failure(kind, _sendable(reason))


def failure_of(error: BaseException, service: str, *, may_read: bool) -> Failure:
    """Describe the exception of a method. Without ``may_read``, omit what could quote its state."""
    leaf = only_leaf(error)
    rejection = None
    reason = ""
    try:
        rejection = _encoded_rejection(leaf)
    except Exception as problem:  # this has run the user's properties
        reason = f" (it cannot be sent as a rejection: {describe_error(problem)})"
    if rejection is not None and _is_created_by_method(leaf):
        return Failure(Kind.REJECTED, "", rejection=rejection)
    if not may_read:
        return Failure(Kind.RAISED, _sendable(withheld(", ".join(class_names(leaf)), service)))
    frames = [
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}'
        for frame, line in walk_tb(leaf.__traceback__)
        if not str(frame.f_globals.get("__name__")).startswith(__package__)
    ]
    text = "\n".join(frames[-_FRAMES_MAX:]).encode(errors="replace").decode()
    return Failure(Kind.RAISED, _sendable(describe_error(leaf) + reason), text, rejection)


def withheld(summary: str, service: str) -> str:
    """Return the text of an exception for a caller that may not read it."""
    return f"{summary}; the details need read permission on the prefix {call_prefix(service).decode()}"


def _encoded_rejection(error: BaseException) -> tuple[str, str] | None:
    """Return ``Failure.rejection``; None if the error is no rejection. Raises if it would change."""
    if not isinstance(error, Rejected):
        return None
    text = _sendable(message_of(error) or type(error).__name__)
    return text, encode_rejection(error) if is_deliberate_rejection(error) else ""


def _is_created_by_method(error: BaseException) -> bool:
    """Return whether the user's code has first raised a rejection. Raising it again keeps its frames."""
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__)]
    is_own = bool(modules) and modules[-1].startswith(_OWN_MODULES)  # a group's leaf may have no frames
    return is_deliberate_rejection(error) and not is_own


def _sendable(text: str) -> str:
    return str.encode(text, errors="replace").decode()[:MESSAGE_CHARACTERS_MAX]


def raise_failure(data: bytes, call: str, module: str) -> NoReturn:
    """Raise the caller's exception for an encoded ``Failure``.

    Args:
        call: Names the method and the key.
        module: The module of the method, in which the class of a rejection is looked up too.
    """
    try:
        failure = msgspec.msgpack.decode(data, type=Failure)
        rejection = None if failure.rejection is None else _rebuilt(*failure.rejection, module)
    except (ValueError, RecursionError) as problem:
        raise OutcomeUnknown(f"{call} has failed with an error that cannot be read: {problem}") from None
    if failure.kind is Kind.REJECTED and rejection is not None:
        raise_for_method(rejection)
    if failure.kind is Kind.REFUSED:
        raise Unavailable(f"{call} was not run, because the instance cannot take it: {failure.message}")
    if failure.kind is Kind.UNREADABLE:
        raise OutcomeUnknown(f"{call} has run, but {failure.message}")
    error = RemoteError(f"{call} has raised {failure.message}")
    if failure.frames:
        error.add_note(f"Remote traceback (most recent call last):\n{failure.frames}")
    raise error from rejection


def _rebuilt(message: str, exception: str, module: str) -> Rejected:
    return typed_error_of(CallFailure(message=message, exception=exception), module) or Rejected(message)
