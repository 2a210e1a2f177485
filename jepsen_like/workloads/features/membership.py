"""Membership: the member list, the leader of each term, and the life cycle of a learner that never starts.

While faults are active, the workload only reads. After healing, it adds a learner, updates its URL and
removes it, each time through a random member, and verifies the member list after each step.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from types import MethodType
from typing import Any, Final, TypeAlias

import msgspec

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.net.client.client import Client, rpc_client_of
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.values import Member
from tercet.sim.common.objects import Component, ObjectId
from tercet.sim.faults.operator import LOGIN

from ..clients.gateway import via_gateway
from ..workload import feature_workload
from .base import FeatureClient, OpenClient

_STATUS_CALLS: Final = (2, 6)
_PUBLICATION_POLL_SECONDS: Final = 0.1

#: Takes a ``Client`` and further arguments.
_Method: TypeAlias = Callable[..., Awaitable[Any]]


@feature_workload(
    "members",
    checks="membership guarantee",
    pause_ms=800,
    needs_final=True,
    summary=(
        "All members agree on each term's leader. After healing, the member list tracks a learner "
        "that is added, updated and removed."
    ),
    gateway=False,
    options={"strict_reconfig_check": False},
    explanation=(
        "All members must agree on each term's leader, and the member list must reflect every "
        "membership change."
    ),
)
async def run_members(feature: FeatureClient) -> None:
    """Ask random members for their leader. After healing, also add and remove a learner."""
    for _ in range(feature.rng.randrange(*_STATUS_CALLS)):
        await _check_leader(feature)
    if feature.is_final:
        feature.involve(ObjectId.component(Component.MEMBERSHIP))
        await _MemberList(feature).add_and_remove()


async def _check_leader(feature: FeatureClient) -> None:
    """Check that each term has one leader and that no member's term decreases."""
    leaders: dict[int, int] = feature.recorder.shared.setdefault("g/members/leaders", {})
    terms: dict[int, int] = feature.recorder.shared.setdefault("g/members/terms", {})
    async with _one_member(feature) as client:
        status = await feature.expect_ok("status", client.status)
    member = status.header.member_id
    term = status.raft_term
    feature.check(
        term >= terms.get(member, 0),
        f"member {member:x} went back to term {term} from term {terms.get(member)}",
        objects=[ObjectId.component(Component.ELECTION)],
    )
    terms[member] = term
    if status.leader:  # 0: the member knows no leader
        leader = leaders.setdefault(term, status.leader)
        feature.check_equal(
            f"the leader of term {term} according to {member:x}",
            f"{status.leader:x}",
            f"{leader:x}",
            objects=[ObjectId.component(Component.ELECTION)],
        )


def _one_member(feature: FeatureClient) -> RpcClient:
    """Return a client of a random member, over gRPC or the gateway."""
    number = feature.rng.randrange(len(feature.context.endpoints))
    context = feature.context if feature.rng.random() < 0.5 else via_gateway(feature.context)
    return context.client(number, request_timeout=2.0, login=LOGIN)


class _MemberList:
    """The expected member list and the calls that change it."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature = feature
        self.rng = feature.rng
        self.members: list[Member] = []

    def _unreachable_url(self) -> str:
        return f"http://nobody-{self.rng.getrandbits(40):x}:2380"

    async def _load(self) -> None:
        """Set the expected list to the current one."""
        async with _one_member(self.feature) as client:
            self.members = list(
                await self.feature.expect_ok("list", partial(client.members, linearizable=True))
            )

    async def add_and_remove(self) -> None:
        """Add, update and remove a learner that never starts."""
        await self._load_once_published()
        await self._remove_leftover_learners()
        client_urls = sorted(url for member in self.members for url in member.client_urls)
        self.feature.check_equal(
            "the members' client URLs", client_urls, sorted(self.feature.context.endpoints)
        )
        learner = await self._add_learner()
        new_url = await self._change_peer_url(learner)
        await self._expect_ok(Client.remove_member, learner.id)
        self.members.pop()
        await self.verify()
        await self._expect_error(rpc_errors.MEMBER_NOT_FOUND, Client.update_member, learner.id, new_url)

    async def _load_once_published(self) -> None:
        await self._load()
        # A member that has just been replaced has no name and no client URLs until it publishes them.
        while any(not member.name and not member.is_learner for member in self.members):
            await self.feature.clock.sleep(_PUBLICATION_POLL_SECONDS)
            await self._load()

    async def _remove_leftover_learners(self) -> None:
        """Remove the learner that an earlier iteration leaves behind if one of its calls times out."""
        for leftover in [member for member in self.members if member.is_learner and not member.name]:
            await self._call(Client.remove_member, leftover.id)
            self.members.remove(leftover)

    async def _add_learner(self) -> Member:
        """Add a learner and return it. Its URL must not be accepted again, and it must not be promoted."""
        url = self._unreachable_url()
        learner: Member = await self._expect_ok(Client.add_member, url, learner=True)
        self.feature.check_equal("the added member", learner, Member(learner.id, "", (url,), (), True))
        self.members.append(learner)
        await self.verify()
        await self._expect_error(
            rpc_errors.PEER_URL_EXISTS, Client.add_member, [self._unreachable_url(), url]
        )
        await self._expect_error(rpc_errors.LEARNER_NOT_READY, Client.promote_member, learner.id)
        transfer = await self._call(Client.transfer_leadership, learner.id)
        self.feature.check(isinstance(transfer, RpcError), "a transfer to a learner has succeeded")
        health = await self._call(Client.health)
        if not isinstance(health, RpcError):  # etcd lacks the service
            self.feature.check(learner.id not in health.problems, "the health counts a learner as a voter")
        return learner

    async def _change_peer_url(self, learner: Member) -> str:
        """Give the learner, which is the last member of the list, a new peer URL. Return that URL."""
        url = self._unreachable_url()
        updated = await self._expect_ok(Client.update_member, learner.id, url)
        self.members[-1] = msgspec.structs.replace(learner, peer_urls=(url,))
        self._compare("an update", updated)
        await self.verify()
        return url

    async def verify(self) -> None:
        """Verify the member list on a random member."""
        self._compare("a list request", await self._expect_ok(list_members))

    def _compare(self, what: str, shown: Sequence[Member]) -> None:
        by_id = partial(sorted, key=lambda member: member.id)
        self.feature.check_equal(f"the members after {what}", by_id(shown), by_id(self.members))

    async def _call(self, method: _Method, *args: Any, **named: Any) -> Any:
        """Call ``method`` with the client of a random member. Return its result or its ``RpcError``."""
        async with _one_member(self.feature) as client:
            call = partial(MethodType(method, OpenClient(client)), *args, **named)
            return await self.feature.request(method.__name__, call, client=client)

    async def _expect_ok(self, method: _Method, *args: Any, **named: Any) -> Any:
        response = await self._call(method, *args, **named)
        self.feature.check(
            not isinstance(response, RpcError), f"{method.__name__}{args} was rejected: {response}"
        )
        return response

    async def _expect_error(self, expected: RpcError, method: _Method, *args: Any) -> None:
        response = await self._call(method, *args)
        self.feature.check_equal(f"the response to {method.__name__}{args}", str(response), expected.message)


# A call that the public client lacks.


async def list_members(db: Client) -> Sequence[Member]:
    """Return the members, with every acknowledged change."""
    return await rpc_client_of(db).members(linearizable=True)
