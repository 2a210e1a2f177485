"""The Lease service: grants and revocations go through the log; renewals and TTL queries go to the leader.

Before a grant is proposed, a missing lease ID is generated in [2**62, 2**63) and the TTL is raised to the
minimum, so that every member applies the same values. ``renewals`` serves the keep-alive streams.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import chain, islice

from tercet.core import rpc_errors
from tercet.core.auth.authorize import require_keys
from tercet.core.auth.values import READ
from tercet.core.lease.lessor import MAX_TTL, minimum_ttl
from tercet.core.machine import ApplyResult, Command, Machine
from tercet.core.mvcc.incremental import PAGE_KEYS, Steps, sorted_in_pages
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.authenticator import Authenticator

from ...common.call import UnaryCall
from ...config.member_config import SharedLimits
from ...storage.quota import LEASE_COST, Quota
from ...world import World
from ..pipeline import RequestBatch
from ..read_scheduler import ReadScheduler
from .base import ResponseWriter
from .caller import Caller, Reply
from .declare import Access, callback, unary
from .leader_forwarding import LeaderCalls
from .renewals import Renewals


class LeaseService:
    """``etcdserverpb.Lease`` of one member. ``run`` must be running while calls are served."""

    COMPONENTS = ("_renewals",)

    def __init__(
        self,
        world: World,
        replica: Replica,
        responses: ResponseWriter,
        authenticator: Authenticator,
        expirer: LeaseExpirer,
        leader: LeaderCalls,
        quota: Quota,
        read_scheduler: ReadScheduler,
        *,
        election_timeout_ms: int,
        limits: SharedLimits,
    ) -> None:
        """Create the service.

        Args:
            election_timeout_ms: Determines the minimum TTL of a lease.
            limits: Bound the renewals that wait and that are in flight.
        """
        self._replica = replica
        self._read_scheduler = read_scheduler
        self._responses = responses
        self._authenticator = authenticator
        self._expirer = expirer
        self._leader = leader
        self._quota = quota
        self._ids = world.rng.stream("lease-ids")
        self._minimum_ttl = minimum_ttl(election_timeout_ms)
        self._renewals = Renewals(world, replica, responses, authenticator, leader, read_scheduler, limits)

    @callback("/etcdserverpb.Lease/LeaseGrant", access=Access.USER)
    def grant(self, call: UnaryCall) -> None:
        """Create a lease."""
        request = rpc.LeaseGrantRequest.FromString(call.message)
        if request.TTL > MAX_TTL:
            raise rpc_errors.LEASE_TTL_TOO_LARGE.fresh()
        self._require_fit()
        quota = self._quota
        if quota.near_limit and quota.reject_if_full(LEASE_COST, partial(self._responses.finish, call)):
            return  # the call fails once the alarm is raised
        request.TTL = max(request.TTL, self._minimum_ttl)
        if not request.ID:
            request.ID = self._unused_id()
        done = partial(self._on_granted, call)
        payload = request.SerializeToString()
        self._replica.requests.propose(Command.LEASE_GRANT, payload, done, call.deadline, call.client, call)

    def _require_fit(self) -> None:
        # A client of only this member could not use a lock, release it or see its turn. It would block the
        # other contenders until an operator has repaired the member.
        if self._replica.fitness.verdict.is_out_of_service:
            raise rpc_errors.UNFIT.fresh()

    def _unused_id(self) -> int:
        """Return a random ID that no applied lease has."""
        while True:
            lease_id = 1 << 62 | self._ids.getrandbits(62)  # always 16 hexadecimal digits
            if lease_id not in self._replica.machine.lessor:
                return lease_id

    def _on_granted(self, call: UnaryCall, outcome: ApplyResult | RpcError) -> None:
        if isinstance(outcome, ApplyResult):
            self._expirer.on_grant()
        self._responses.finish(call, outcome)

    @unary("/etcdserverpb.Lease/LeaseRevoke", access=Access.BY_REQUEST)
    async def revoke(self, request: rpc.LeaseRevokeRequest, caller: Caller) -> Reply:
        """Delete a lease and its keys. The caller needs write permission on them, and for its worker."""
        return await caller.propose_as_user(Command.LEASE_REVOKE, caller.call.message)

    @unary("/etcdserverpb.Lease/LeaseLeases", access=Access.USER)
    async def leases(self, request: rpc.LeaseLeasesRequest, caller: Caller) -> Reply:
        """List all lease IDs. Since etcd 3.5, the caller must be allowed to read all of their keys."""
        await caller.read_index()
        return await caller.read(partial(self._list_leases, caller))

    def _list_leases(self, caller: Caller, machine: Machine) -> Steps[Reply]:
        """List the leases, and check the caller's access to their keys, one page per step."""
        revision = machine.revision
        auth = machine.auth
        is_strict = self._authenticator.behavior.strict_authorization
        must_check = auth.enabled and is_strict and not auth.is_root(caller.user.name)
        leases_to_check = list(machine.lessor) if must_check else []
        ids = yield from self._expirer.ids()
        for start in range(0, len(leases_to_check), PAGE_KEYS):
            if start > 0:
                yield
            page = leases_to_check[start : start + PAGE_KEYS]
            keys = list(chain.from_iterable(lease.keys for lease in page))
            # Entries are applied between the steps, so the auth revision may have changed.
            user = self._authenticator.renew(caller.user, caller.call)
            yield from require_keys(auth, user, keys, READ)
        parts = yield from _encode_leases(ids)
        return Reply(revision, parts)

    @unary("/etcdserverpb.Lease/LeaseTimeToLive", access=Access.USER)
    async def time_to_live(self, request: rpc.LeaseTimeToLiveRequest, caller: Caller) -> Reply:
        """Query the leader and respond with the local header. Listing keys requires read access to all."""
        # This member reads the keys itself, so that a call holds none of them while it waits for its client.
        request_without_keys = rpc.LeaseTimeToLiveRequest(ID=request.ID).SerializeToString()
        leader_response = await self._leader.wait("lease/time-to-live", request_without_keys, caller.call)
        if request.keys:
            await caller.read_index()
            return await caller.read(partial(_add_keys, request.ID, leader_response, caller))
        caller.recheck()
        return Reply(self._replica.machine.revision, [leader_response])

    @callback("/etcdserverpb.Lease/LeaseKeepAlive", access=Access.USER)
    def keep_alive(self, batch: RequestBatch) -> None:
        """Serve requests of a keep-alive stream. A renewal needs the same permissions as a revocation."""
        self._require_fit()
        self._renewals.start(batch)

    async def run(self) -> None:
        """Forward renewals to the leader until cancelled."""
        await self._renewals.run()


def _add_keys(lease_id: int, leader_response: bytes, caller: Caller, machine: Machine) -> Steps[Reply]:
    """Return the leader's ``LeaseTimeToLiveResponse`` with the lease's keys, sorted and one page per step."""
    revision = machine.revision
    lease = machine.lessor.get(lease_id)
    response = rpc.LeaseTimeToLiveResponse.FromString(leader_response)
    if lease is None:  # it has ended since the leader responded
        response = rpc.LeaseTimeToLiveResponse(ID=lease_id, TTL=-1)
    # A negative TTL tells the client that the lease does not exist.
    keys = list(lease.keys) if lease is not None and response.TTL >= 0 else []
    if machine.auth.enabled:
        yield from require_keys(machine.auth, caller.user, keys, READ)
    parts = [response.SerializeToString()]
    sorted_keys = yield from sorted_in_pages(keys)
    while page := list(islice(sorted_keys, PAGE_KEYS)):
        # Concatenated protobuf messages merge into one.
        parts.append(rpc.LeaseTimeToLiveResponse(keys=page).SerializeToString())
        if len(page) == PAGE_KEYS:
            yield
    return Reply(revision, parts)


def _encode_leases(ids: Iterator[int]) -> Steps[list[bytes]]:
    """Encode the body of a ``LeaseLeasesResponse`` incrementally and return its parts."""
    parts: list[bytes] = []
    while page := [rpc.LeaseStatus(ID=lease_id) for lease_id in islice(ids, PAGE_KEYS)]:
        parts.append(rpc.LeaseLeasesResponse(leases=page).SerializeToString())
        if len(page) == PAGE_KEYS:
            yield
    return parts
