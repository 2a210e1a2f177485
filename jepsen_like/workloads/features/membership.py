"""Membership: the member list, the leader of each term, and the life cycle of a learner that never starts.

While faults are active, the workload only reads. After healing, it adds a learner, updates its URL and
removes it, each time through a random member, and verifies the member list after each step.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import msgspec

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.net.client.rpc import RpcClient
from tercet.net.client.rpc.values import Member
from tercet.sim.faults.operator import LOGIN

from ..clients.gateway import by_gateway
from .base import FeatureClient

__all__ = ["play_members"]

_LOOKS: Final = (2, 6)


async def play_members(feature: FeatureClient) -> None:
    """Run one iteration."""
    for _ in range(feature.draw.randrange(*_LOOKS)):
        await _look_who_leads(feature)
    if feature.last:
        await _Roll(feature).add_and_remove()


async def _look_who_leads(feature: FeatureClient) -> None:
    """Check that each term has one leader and that no member's term decreases."""
    leaders: dict[int, int] = feature.recorder.shared.setdefault("g/members/leaders", {})
    terms: dict[int, int] = feature.recorder.shared.setdefault("g/members/terms", {})
    async with _one_member(feature) as client:
        status = await feature.ask("status", client.status)
    member, term = status.header.member_id, status.raft_term
    feature.must(
        term >= terms.get(member, 0),
        f"member {member:x} went back to term {term} from term {terms.get(member)}",
    )
    terms[member] = term
    if status.leader:
        leader = leaders.setdefault(term, status.leader)
        feature.same(
            f"the leader of term {term} according to {member:x}", f"{status.leader:x}", f"{leader:x}"
        )


def _one_member(feature: FeatureClient) -> RpcClient:
    """Return a client of a random member, over gRPC or the gateway."""
    number = feature.draw.randrange(len(feature.setting.endpoints))
    setting = feature.setting if feature.draw.random() < 0.5 else by_gateway(feature.setting)
    return setting.client(number, request_timeout=2.0, login=LOGIN)


class _Roll:
    """The expected member list and the calls that change it."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.draw = feature, feature.draw
        self.members: list[Member] = []

    def _url(self) -> str:
        return f"http://nobody-{self.draw.getrandbits(40):x}:2380"

    async def add_and_remove(self) -> None:
        """Add, update and remove a learner that never starts."""
        async with _one_member(self.feature) as client:
            self.members = list(await self.feature.ask("list", partial(client.members, linearizable=True)))
        known = sorted(url for member in self.members for url in member.client_urls)
        self.feature.same("the members' client URLs", known, sorted(self.feature.setting.endpoints))
        url = self._url()
        added = (await self._ask("MemberAdd", peerURLs=[url], isLearner=True)).member
        newcomer = Member(added.ID, "", (url,), (), True)
        self.members.append(newcomer)
        await self.look()
        await self._refused("MemberAdd", rpc_errors.PEER_URL_EXISTS, peerURLs=[self._url(), url])
        await self._refused("MemberPromote", rpc_errors.LEARNER_NOT_READY, ID=newcomer.id)
        url = self._url()
        answer = await self._ask("MemberUpdate", ID=newcomer.id, peerURLs=[url])
        self.members[-1] = msgspec.structs.replace(newcomer, peer_urls=(url,))
        self._compare("an update", answer.members)
        await self.look()
        answer = await self._ask("MemberRemove", ID=newcomer.id)
        self.members.pop()
        self._compare("a removal", answer.members)
        await self.look()
        await self._refused("MemberUpdate", rpc_errors.MEMBER_NOT_FOUND, ID=newcomer.id, peerURLs=[url])

    async def look(self) -> None:
        """Verify the member list on a random member."""
        answer = await self._ask("MemberList", linearizable=True)
        self._compare("a list request", answer.members)

    def _compare(self, what: str, found: Sequence[rpc.Member]) -> None:
        shown = [Member(m.ID, m.name, tuple(m.peerURLs), tuple(m.clientURLs), m.isLearner) for m in found]
        by_id = partial(sorted, key=lambda member: member.id)
        self.feature.same(f"the members after {what}", by_id(shown), by_id(self.members))

    async def _call(self, method: str, **fields: Any) -> Any:
        path = f"/etcdserverpb.Cluster/{method}"
        request, read = METHODS[path].request(**fields), METHODS[path].response.FromString
        async with _one_member(self.feature) as client:
            return await self.feature.answer(method, partial(client.call, path, request, read), client=client)

    async def _ask(self, method: str, **fields: Any) -> Any:
        answer = await self._call(method, **fields)
        self.feature.must(not isinstance(answer, RpcError), f"{method} {fields} was rejected: {answer}")
        return answer

    async def _refused(self, method: str, refusal: RpcError, **fields: Any) -> None:
        answer = await self._call(method, **fields)
        self.feature.same(f"the response to {method} {fields}", str(answer), refusal.message)
