"""The keys of one iteration of ``client-api``, and the check of a write against them.

No other client writes these keys. After a write has failed, the witness reads them: ``Rejected`` requires the
state before the write, and ``OutcomeUnknown`` allows that state or the one after a single application.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from tercet.core.errors import Rejected, TercetError
from tercet.net.client.rpc import Delete, Put
from tercet.net.client.values import KeyValue
from tercet.sim.objects import ObjectId

from ...clients.faulty_proxy import BEFORE_REQUEST, CallFault
from ..base import Indeterminate
from .session import WRITES, Session, abandon

__all__ = ["NAMES", "Change", "Keys", "Rows", "applied", "as_type_of", "listed"]

T = TypeVar("T")
Rows: TypeAlias = Mapping[bytes, KeyValue[bytes]]

#: Names that are prefixes or immediate successors of each other, end with 0xff, or are not valid UTF-8.
NAMES: Final = (b"a", b"a\0", b"ab", b"a\xff", b"a\xff\xff", b"b", b"b\0b", "é".encode(), b"\xff")
_PREFIXES: Final = (b"", b"", b"a", b"a", b"a\xff", b"b", b"\xff")
_PADDING: Final = (0, 0, 0, 0, 0, 0, 0, 1200)  # more than a small flow-control window


class Change(NamedTuple):
    """A put, or a deletion if ``value`` is None. With ``is_prefix``, all keys with the prefix are deleted."""

    key: bytes
    value: bytes | None = None
    is_prefix: bool = False


def applied(rows: Rows, changes: Iterable[Change], revision: int) -> dict[bytes, KeyValue[bytes]]:
    """Return the keys after changes that share one revision."""
    after = dict(rows)
    for key, value, is_prefix in changes:
        old = rows.get(key)
        if is_prefix:
            after = {name: row for name, row in after.items() if not name.startswith(key)}
        elif value is None:
            after.pop(key, None)
        elif old is None:
            after[key] = KeyValue(key, value, revision, revision, 1, 0)
        else:
            after[key] = KeyValue(key, value, old.create_revision, revision, old.version + 1, 0)
    return after


def as_type_of(sample: str | bytes, data: bytes) -> Any:
    """Return stored bytes as the client returns them to a caller whose key is ``sample``."""
    return data.decode("utf-8", "surrogateescape") if isinstance(sample, str) else data


def listed(rows: Rows, prefix: bytes, sample: str | bytes, *, exact: bool = False) -> list[KeyValue[Any]]:
    """Return the keys with a prefix, or with ``exact`` only that key, sorted, in the type of ``sample``."""
    return [
        KeyValue(
            as_type_of(sample, key),
            as_type_of(sample, row.value),
            row.create_revision,
            row.mod_revision,
            row.version,
            row.lease,
        )
        for key, row in sorted(rows.items())
        if key == prefix or (key.startswith(prefix) and not exact)
    ]


class Keys:
    """The expected state of the keys below a new prefix."""

    def __init__(self, session: Session) -> None:
        self.session = session  # writes the keys
        self.feature = session.feature  # checks them
        self.rng = session.feature.rng  # draws keys and values
        self.prefix = f"{session.feature.name()}/".encode()  # of all keys
        self.feature.involve(ObjectId.prefix(self.prefix))
        self.rows: Rows = {}  # the current state; replaced, never changed
        self.history: dict[int, Rows] = {}  # the state at some revisions
        self._serial = 0  # makes each value unique

    def key(self) -> bytes:
        """Draw a key."""
        return self.prefix + self.rng.choice(NAMES)

    def some_prefix(self) -> bytes:
        """Draw a prefix of some of the keys."""
        return self.prefix + self.rng.choice(_PREFIXES)

    def value(self) -> bytes:
        """Return a new value, which is not valid UTF-8."""
        self._serial += 1
        return b"%d\xfe" % self._serial + b"." * self.rng.choice(_PADDING)

    def argument(self, data: bytes) -> Any:
        """Return bytes as an argument for the client: as ``bytes`` or as ``str``."""
        return as_type_of("" if self.rng.random() < 0.5 else b"", data)

    def commit(self, changes: Sequence[Change], revision: int) -> None:
        """Apply changes to the model. ``revision`` may be 0 if they are all deletions."""
        self.rows = applied(self.rows, changes, revision)
        if revision:
            self.history[revision] = self.rows

    async def write_as_witness(self, *changes: Change) -> int:
        """Put or delete single keys without the public client, and return the revision."""
        operations = [Delete(key) if value is None else Put(key, value) for key, value, _ in changes]
        response = await self.feature.expect_ok("interfere", partial(self.feature.client.txn, (), operations))
        self.commit(changes, response.header.revision)
        return response.header.revision

    async def verify(self, f: str, changes: Sequence[Change] = ()) -> None:
        """Check that the call ``f`` has applied exactly these changes, and apply them to the model."""
        self._check_and_adopt(f, changes, await self._read())

    async def _read(self) -> Rows:
        """Read all keys as the witness, and add them to ``history``."""
        read = partial(self.feature.client.get, self.prefix, range_end=self.prefix[:-1] + b"0")
        response = await self.feature.expect_ok("witness", read)
        rows = {row.key: row for row in response.kvs}
        self.history[response.header.revision] = rows
        return rows

    def _check_and_adopt(self, f: str, changes: Sequence[Change], stored: Rows) -> None:
        """Check that ``stored`` is the model after the changes of the call ``f``, and make it the model."""
        # Only a put needs the revision of the changes, and then it has the newest key.
        revision = max((row.mod_revision for row in stored.values()), default=0)
        expected = applied(self.rows, changes, revision)
        for key in sorted({*stored, *expected}):
            self.feature.check_equal(f"the key {key!r} after {f}", stored.get(key), expected.get(key))
        self.rows = stored

    async def write(self, f: str, call: Callable[[], Awaitable[T]], changes: Sequence[Change]) -> T | None:
        """Make a write that is not idempotent, usually with faults.

        Returns:
            The result, after which the caller updates the model. None if an injected fault has made the call
            fail; the model is then up to date.
        """
        # If a write changes nothing, no read can show that it is no longer in flight.
        changes_something = applied(self.rows, changes, 0) != self.rows
        faults = self.session.write_faults() if changes_something else []
        with self.session.proxy.failing_calls(WRITES, faults):
            outcome = await self.session.attempt(f, call)
        if isinstance(outcome, TercetError):
            await self.resolve(f, outcome, changes, faults)
            return None
        return outcome

    async def resolve(
        self, f: str, error: TercetError, changes: Sequence[Change], faults: Sequence[CallFault]
    ) -> None:
        """Check the keys after a failed write. End the iteration unless one of ``faults`` explains it."""
        stored = await self._read()
        if isinstance(error, Rejected):
            self.session.check_definite(
                f, error, has_effect=stored != self.rows, keys=ObjectId.prefix(self.prefix)
            )
        elif stored == self.rows:
            raise Indeterminate(f"{f} may still be applied: {error}")
        else:
            self._check_and_adopt(f"{f}, whose outcome was unknown", changes, stored)
        # Among the injected faults, only REJECT explains a rejection. Any of them can explain an unknown
        # outcome, except those that the client must hide from its caller.
        is_expected = CallFault.REJECT in faults if isinstance(error, Rejected) else bool(faults)
        client_must_hide_faults = set(faults) <= {*BEFORE_REQUEST, CallFault.DRAIN}
        if not is_expected or client_must_hide_faults:
            abandon(f, error)
