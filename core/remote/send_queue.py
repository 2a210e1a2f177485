"""The frames of one circuit that wait for its window.

Frames of similar size form a *class*, and leave in the order of their arrival. The classes share the window
equally, in bytes. So a small frame overtakes any number of large ones, and no frame waits forever.

Source: Goyal, Vin and Cheng, "Start-time Fair Queueing", 1996.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from .frames import ValueFrame

#: The frames without an owner precede all others, which may depend on them.
_FIRST_CLASS: Final = 0
_BITS_PER_CLASS: Final = 3


class Unencoded(NamedTuple):
    """A value that cannot change, and that is encoded only when it is sent."""

    size: int
    encode: Callable[[], bytes]


class Queued:
    """A frame that waits.

    Attributes:
        owner: Its call or its task; None for a ``Describe``.
        unencoded: The value, unless the frame has it.
    """

    __slots__ = ("frame", "owner", "size", "size_class", "unencoded")

    def __init__(self, frame: ValueFrame, owner: Any, size: int, unencoded: Unencoded | None = None) -> None:
        self.frame = frame
        self.owner = owner
        self.size = size
        self.size_class = _FIRST_CLASS if owner is None else 1 + size.bit_length() // _BITS_PER_CLASS
        self.unencoded = unencoded


class SendQueue:
    """See the module.

    Attributes:
        length: The number of frames.
    """

    def __init__(self) -> None:
        self.length = 0
        self._classes: dict[int, OrderedDict[Queued, None]] = {}  # those with frames
        self._sent_bytes: dict[int, int] = {}  # by class; only the differences matter

    def add(self, queued: Queued) -> None:
        """Add a frame after those of its class."""
        if queued.size_class not in self._classes:
            self._classes[queued.size_class] = OrderedDict()
            self._sent_bytes[queued.size_class] = min(self._sent_bytes.values(), default=0)
        self._classes[queued.size_class][queued] = None
        self.length += 1

    def candidates(self) -> list[Queued]:
        """Return the frames that may leave next, in the order of their turns."""
        if _FIRST_CLASS in self._classes:
            order = [_FIRST_CLASS]
        else:
            order = sorted(self._classes, key=lambda size_class: (self._sent_bytes[size_class], size_class))
        return [next(iter(self._classes[size_class])) for size_class in order]

    def charge(self, queued: Queued, size: int) -> None:
        """Record that ``size`` bytes of a frame were sent."""
        self._sent_bytes[queued.size_class] += size

    def remove(self, queued: Queued) -> None:
        """Remove a frame that was sent, or will not be sent."""
        frames = self._classes[queued.size_class]
        del frames[queued]
        self.length -= 1
        if not frames:
            del self._classes[queued.size_class]
            del self._sent_bytes[queued.size_class]
