"""The keys of one iteration, and the check of a write against them.

No other client writes these keys. After a write has failed, the witness reads them: ``Rejected`` requires the
state before the write, and ``OutcomeUnknown`` allows that state or the one after a single application.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from tercet.core.errors import Rejected, TercetError
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import Delete, KeyValue, Put
from tercet.sim.common.objects import ObjectId

from ...clients.faulty_proxy import BEFORE_REQUEST, CallFault
from ..base import Indeterminate
from .session import WRITE_FAULTS, WRITES, Session, abandon_iteration

T = TypeVar("T")
Rows: TypeAlias = Mapping[bytes, KeyValue[bytes]]

#: Names that are prefixes or immediate successors of each other, end with 0xff, or are not valid UTF-8.
NAMES: Final = (b"a", b"a\0", b"ab", b"a\xff", b"a\xff\xff", b"b", b"b\0b", "é".encode(), b"\xff")
_PREFIXES: Final = (b"", b"", b"a", b"a", b"a\xff", b"b", b"\xff")
#: One value in 8 is larger than a small flow-control window.
_PADDING_BYTES: Final = (0, 0, 0, 0, 0, 0, 0, 1200)


class Change(NamedTuple):
    """A put, or a deletion if ``value`` is None. With ``is_prefix``, all keys with the prefix are deleted."""

    key: bytes
    value: bytes | None = None
    is_prefix: bool = False


def rows_after(rows: Rows, changes: Iterable[Change], revision: int = 0) -> dict[bytes, KeyValue[bytes]]:
    """Return a copy of ``rows`` with the changes of one request applied.

    Args:
        revision: The revision of that request. Omit it if the revisions in the result do not matter.
    """
    after = dict(rows)
    for key, value, is_prefix in changes:
        if is_prefix:
            after = {name: row for name, row in after.items() if not name.startswith(key)}
        elif value is None:
            after.pop(key, None)
        else:
            after[key] = _row_after_put(rows.get(key), key, value, revision)
    return after


def _row_after_put(old: KeyValue[bytes] | None, key: bytes, value: bytes, revision: int) -> KeyValue[bytes]:
    """Return the row that a put at ``revision`` stores. ``old`` is None if the put creates the key."""
    create_revision = revision if old is None else old.create_revision
    version = 1 if old is None else old.version + 1
    return KeyValue(key, value, create_revision, mod_revision=revision, version=version, lease=0)


def as_type_of(sample: str | bytes, data: bytes) -> Any:
    """Return ``data`` in the type of ``sample``. The client returns ``str`` to a caller that passes one."""
    return data.decode("utf-8", "surrogateescape") if isinstance(sample, str) else data


def _row_as_type_of(sample: str | bytes, row: KeyValue[bytes]) -> KeyValue[Any]:
    key = as_type_of(sample, row.key)
    value = as_type_of(sample, row.value)
    return KeyValue(key, value, row.create_revision, row.mod_revision, row.version, row.lease)


def expected_listing(rows: Rows, prefix: bytes, sample: str | bytes) -> list[KeyValue[Any]]:
    """Return the sorted rows that a read of a prefix must return, in the type of ``sample``."""
    return [_row_as_type_of(sample, rows[key]) for key in sorted(rows) if key.startswith(prefix)]


def expected_entry(rows: Rows, key: bytes, sample: str | bytes) -> KeyValue[Any] | None:
    """Return the row that a read of a key must return, in the type of ``sample``. None if there is none."""
    return _row_as_type_of(sample, rows[key]) if key in rows else None


class Keys:
    """The model: the expected state of the keys below a new prefix. It also draws arguments for calls."""

    def __init__(self, session: Session) -> None:
        self.session = session  # writes the keys
        self.feature = session.feature  # checks them
        self.rng = session.feature.rng  # draws keys and values
        self.prefix = f"{session.feature.name()}/".encode()  # of all keys
        self.feature.involve(ObjectId.prefix(self.prefix))
        self.rows: Rows = {}  # the current state; replaced, never changed
        self.rows_by_revision: dict[int, Rows] = {}  # the state at some revisions
        self._value_count = 0  # makes each value unique

    def random_key(self) -> bytes:
        """Draw a key."""
        return self.prefix + self.rng.choice(NAMES)

    def random_prefix(self) -> bytes:
        """Draw a prefix of some of the keys."""
        return self.prefix + self.rng.choice(_PREFIXES)

    def new_value(self) -> bytes:
        """Return a new value, which is not valid UTF-8."""
        self._value_count += 1
        return b"%d\xfe" % self._value_count + b"." * self.rng.choice(_PADDING_BYTES)

    def as_str_or_bytes(self, data: bytes) -> Any:
        """Return a key or a value in a random one of the two types that the client accepts."""
        return as_type_of("" if self.rng.random() < 0.5 else b"", data)

    def apply_to_model(self, changes: Sequence[Change], revision: int) -> None:
        """Apply changes to the model. ``revision`` may be 0 if they are all deletions."""
        self.rows = rows_after(self.rows, changes, revision)
        if revision:
            self.rows_by_revision[revision] = self.rows

    async def write_as_witness(self, *changes: Change) -> int:
        """Put or delete single keys without the public client, and return the revision."""
        operations = [Delete(key) if value is None else Put(key, value) for key, value, _ in changes]
        response = await self.feature.expect_ok("interfere", partial(self.feature.client.txn, (), operations))
        self.apply_to_model(changes, response.header.revision)
        return response.header.revision

    async def put_most(self) -> None:
        """Put a random two thirds of the keys as the witness, so that later steps find keys to work on."""
        names = self.rng.sample(NAMES, len(NAMES) * 2 // 3)
        await self.write_as_witness(*(Change(self.prefix + name, self.new_value()) for name in names))

    async def verify(self, call_name: str, changes: Sequence[Change] = ()) -> None:
        """Check that a call has applied exactly these changes, and apply them to the model."""
        self._check_and_adopt(call_name, changes, await self._read_as_witness())

    async def _read_as_witness(self) -> Rows:
        """Read all keys as the witness, and add them to ``rows_by_revision``."""
        read = partial(self.feature.client.get, self.prefix, range_end=prefix_end(self.prefix))
        response = await self.feature.expect_ok("witness", read)
        rows = {row.key: row for row in response.kvs}
        self.rows_by_revision[response.header.revision] = rows
        return rows

    def _check_and_adopt(self, call_name: str, changes: Sequence[Change], stored: Rows) -> None:
        """Check that ``stored`` is the model after the changes of a call, and make it the model."""
        # The revision of the changes matters only if they include a put. No other client writes these keys,
        # so that put has the highest ``mod_revision``.
        revision = max((row.mod_revision for row in stored.values()), default=0)
        expected = rows_after(self.rows, changes, revision)
        for key in sorted({*stored, *expected}):
            self.feature.check_equal(f"the key {key!r} after {call_name}", stored.get(key), expected.get(key))
        self.rows = stored

    async def write_with_faults(
        self, call_name: str, call: Callable[[], Awaitable[T]], changes: Sequence[Change]
    ) -> T | None:
        """Make a write that is not idempotent, usually with faults.

        Returns:
            The result, after which the caller updates the model. None if an injected fault has made the call
            fail; the model is then up to date.
        """
        # After a lost response, only a visible change proves that the write is no longer in flight. So a
        # write that changes nothing, such as the deletion of a missing key, gets no faults.
        changes_something = rows_after(self.rows, changes) != self.rows
        has_faults = changes_something and self.rng.random() < 0.6
        faults = self.feature.in_turn("write faults", WRITE_FAULTS) if has_faults else ()
        with self.session.proxy.failing_calls(WRITES, faults):
            outcome = await self.session.attempt(call_name, call)
        if isinstance(outcome, TercetError):
            await self.check_failed_write(call_name, outcome, changes, faults)
            return None
        return outcome

    async def check_failed_write(
        self, call_name: str, error: TercetError, changes: Sequence[Change], faults: Sequence[CallFault]
    ) -> None:
        """Check that the keys agree with the error of a write, and bring the model up to date.

        End the iteration if the write may still be applied, or if the injected ``faults`` do not explain the
        error.
        """
        stored = await self._read_as_witness()
        if isinstance(error, Rejected):
            self.session.check_rejection_had_no_effect(
                call_name, error, has_effect=stored != self.rows, keys=ObjectId.prefix(self.prefix)
            )
        elif stored == self.rows:
            raise Indeterminate(f"{call_name} may still be applied: {error}") from error
        else:
            self._check_and_adopt(f"{call_name}, whose outcome was unknown", changes, stored)
        if not _faults_explain(error, faults):
            abandon_iteration(call_name, error)


def _faults_explain(error: TercetError, faults: Sequence[CallFault]) -> bool:
    """Return whether the faults that were injected into a write can have made it fail with this error."""
    if isinstance(error, Rejected):
        return CallFault.REJECT in faults
    # Any fault can leave the outcome unknown, except those that the client must hide from its caller.
    hidden_faults = (*BEFORE_REQUEST, CallFault.DRAIN)
    return any(fault not in hidden_faults for fault in faults)
