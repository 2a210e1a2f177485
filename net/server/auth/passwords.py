"""Password hashing with bcrypt, done by the proposing member before replication.

A hash deliberately takes tens of milliseconds, so it runs through the ``Compute`` interface. The log and the
store contain only hashes. Few hashes are submitted at a time, so that a burst of logins does not delay the
interface's other users, such as ``/metrics``. One client has only as many in the queue for them, so that its
burst does not delay the logins of the others.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

import bcrypt
import trio

from ...common.fairness import Slots
from ...world import World

T = TypeVar("T")

COST_MIN: Final = 4
COST_MAX: Final = 31
COST_DEFAULT: Final = 10

_CONCURRENT_HASHES: Final = 4
PASSWORD_BYTES_MAX: Final = 72  # bcrypt ignores the rest
#: Translates the standard base64 alphabet to bcrypt's.
_BCRYPT_ALPHABET = bytes.maketrans(
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/",
    b"./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789",
)


class Passwords:
    """Hashes and verifies passwords for one member.

    The argument ``client`` identifies the connection; None is for one that has no concurrent requests.

    Args:
        cost: 4 to 31; each step doubles the work. Other values select the default.
    """

    PENDING_WORK = ("_slots", "_client_slots")

    def __init__(self, world: World, cost: int) -> None:
        self._compute = world.compute
        self._slots = trio.Semaphore(_CONCURRENT_HASHES, max_value=_CONCURRENT_HASHES)
        self._client_slots = Slots(_CONCURRENT_HASHES)
        self._salts = world.rng.stream("secret/auth-salts")
        self._cost = cost if COST_MIN <= cost <= COST_MAX else COST_DEFAULT

    async def hash(self, password: str, client: object = None) -> str:
        """Return the base64-encoded hash, as requests carry it."""
        secret = password.encode()[:PASSWORD_BYTES_MAX]
        salt_bytes = self._salts.getrandbits(128).to_bytes(16, "big")
        # The version, the cost and 22 characters of salt, drawn from the world so that a run is repeatable.
        salt = b"$2a$%02d$" % self._cost + b64encode(salt_bytes)[:22].translate(_BCRYPT_ALPHABET)
        hashed = await self._run(partial(bcrypt.hashpw, secret, salt), client)
        return b64encode(hashed).decode()

    async def matches(self, password: str, hashed: bytes, client: object = None) -> bool:
        """Return whether the password matches the hash; False if the hash is malformed."""
        secret = password.encode()[:PASSWORD_BYTES_MAX]
        return await self._run(partial(_matches, secret, hashed), client)

    async def _run(self, function: Callable[[], T], client: object) -> T:
        """Call ``function`` outside the event loop, once both the client and the member have a free slot."""
        party = object() if client is None else client
        await self._client_slots.acquire(party)
        try:
            async with self._slots:
                return await self._compute.run(function)
        finally:
            self._client_slots.release(party)


def _matches(secret: bytes, hashed: bytes) -> bool:
    try:
        return bcrypt.checkpw(secret, hashed)
    except ValueError:
        return False
