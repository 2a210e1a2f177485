"""The frames that the two ends of a circuit exchange. A packet has a ``Batch`` of them.

Values are opaque here. A large one is sent as several ``Part`` frames, and its own frame has the rest.
A frame with ``overtakes`` comes between those, and has all of its own value.

A build of 0.3 ignores the last fields that have defaults, and does not send them.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, Generic, TypeAlias, TypeVar

import msgspec

#: The limit for the arguments of a call together, for a result, and for an item of a stream.
VALUE_BYTES_MAX: Final = 1536 << 10
#: How far a generator may run ahead of its reader.
STREAM_WINDOW_BYTES: Final = 256 << 10
#: A stream sends its items, and returns credit for them, in steps of at most about this size.
STREAM_BATCH_BYTES: Final = 64 << 10
#: An item takes this much of its stream's window, in addition to its encoding.
ITEM_BYTES: Final = 32
#: A call takes this much of its circuit's credit, in addition to its arguments.
CALL_BYTES: Final = 2 << 10


class Outcome(IntEnum):
    """How a call has ended."""

    RETURNED = 0  # the value is the result
    FAILED = 1  # the value describes an exception, or why the method cannot take the call
    INTERRUPTED = 2  # it has started, and was cancelled
    ABSENT = 3  # it will never start, because its instance has ended
    BUSY = 4  # it will never start, because the callee runs too many calls
    # The callee sends none of the following. The value is the reason, as text.
    NOT_SENT = 5  # it will never start
    DENIED = 6  # likewise, and the caller lacks a permission
    UNAUTHENTICATED = 7  # likewise, and the caller lacks a valid token
    LOST = 8  # it may have started


class _Frame(msgspec.Struct, array_like=True, gc=False):
    pass


class Part(_Frame, tag=0):
    """A piece of the value of the next frame that has one. An ``End`` that refuses a call has none."""

    value: bytes


class Describe(_Frame, tag=1):
    """Gives the next number, from 0, to the name and the types of a method."""

    value: bytes
    overtakes: bool = False


class Start(_Frame, tag=2):
    """A call. Its number is higher than that of each earlier one."""

    call: int
    instance: int
    signature: int  # see ``Describe``
    value: bytes
    overtakes: bool = False


class Discard(_Frame, tag=3):
    """The call whose parts were being sent was cancelled."""


class Cancel(_Frame, tag=4):
    """Cancels a call. Its ``End`` follows once its task has ended."""

    call: int


class Credit(_Frame, tag=5):
    """The reader of a stream has consumed this much more of its window."""

    call: int
    size: int


class Pong(_Frame, tag=6):
    """The caller was alive when it received this ping."""

    serial: int


class Ping(_Frame, tag=7):
    """Asks for a ``Pong``. No two pings of an endpoint have the same serial number."""

    serial: int


class Items(_Frame, tag=8):
    """The next items of a stream, one after another. The first frame has none, and reports the start."""

    call: int
    count: int
    value: bytes
    overtakes: bool = False


class End(_Frame, tag=9):
    """The last frame of a call."""

    call: int
    outcome: Outcome
    value: bytes
    overtakes: bool = False


ToCallee: TypeAlias = Start | Cancel | Credit | Pong | Describe | Part | Discard
ToCaller: TypeAlias = End | Items | Ping | Part
ValueFrame: TypeAlias = Start | Describe | Items | End
Frame = TypeVar("Frame")


class Batch(msgspec.Struct, Generic[Frame], array_like=True, gc=False):
    """The body of a packet with frames."""

    acknowledged: int  # how many packets of this circuit the sender has received
    wants_acknowledgment: bool  # otherwise, it may wait for the next packet
    frames: list[Frame]
    #: The circuit's share of the sender's minimum window. 0: the sender cannot read a frame that overtakes.
    window_min: int = 0
    #: From the callee: send no further call once all calls so far have taken this much. None: no limit.
    credit: int | None = None
