"""Campaigns against an existing cluster. They inject no faults and leave no keys behind.

Clients reach each endpoint through a private gRPC proxy that adds a unique prefix to every key. Writes by
other users of the cluster affect the checkers only by advancing the revision.

The proxies hold the client certificate, so they listen on Unix sockets in a directory that only this user can
enter. The clients log in through them. Credentials are not part of a plan, and so are never stored.
"""

from __future__ import annotations

import secrets
import tempfile
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from tercet.core import rpc_errors
from tercet.core.errors import Rejected, TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl.credentials import Credentials
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.errors import ConnectionLost, NotProcessed, Unreachable
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import Compare, Delete, Get
from tercet.net.common.address import read_url
from tercet.net.common.user_input import split_list
from tercet.net.config.member_config import MemberConfig
from tercet.net.proxies.grpc.server import ProxyConfig, run_proxy
from tercet.net.real.world import real_world
from tercet.sim.common.violation import Checker, Violation
from tercet.sim.run import Result

from ..campaign.constraints import Constraints
from ..campaign.plan import Clients, Plan, Record, RunResult, check_run, workload_for
from ..campaign.planner import campaign_plans
from ..campaign.store import save_run
from ..workloads.registry import WORKLOADS
from .key_diff import differing_keys
from .load import RealClientContext
from .processes import NeverStarted, require_whole_api

#: Workloads that never compact and use only requests that the proxy forwards.
_SAFE_WORKLOADS: Final = ("register", "txn", "append", "watch")
_ALLOWED_WORKLOADS: Final = (*_SAFE_WORKLOADS, "kubernetes")
_FINISH_SECONDS: Final = 30.0
_HASH_COMPARISONS: Final = 5  # hash comparisons before a mismatch is reported
_HASH_KV: Final = "/etcdserverpb.Maintenance/HashKV"
_KEY_ROOT: Final = "tercet/"  # each run has a random prefix below this one
#: The next step after each error of authentication or authorization.
_ADVICE: Final = {
    rpc_errors.USER_EMPTY.message: "pass --user NAME, or --cert and --key with a user's certificate",
    rpc_errors.AUTH_FAILED.message: "check --user and --password",
    rpc_errors.INVALID_AUTH_TOKEN.message: "pass an --auth-jwt-token that outlasts the campaign, or --user",
    rpc_errors.PERMISSION_DENIED.message: (
        "give a role of the user access to the campaign's keys: "
        f"tercetctl role grant-permission ROLE --prefix readwrite {_KEY_ROOT}"
    ),
}
_TLS_ADVICE: Final = "A cluster with TLS needs --cacert with its CA, and may need --cert and --key"


def parse_endpoints(text: str, *, has_tls: bool) -> tuple[str, ...]:
    """Parse a comma-separated list of endpoints into URLs.

    As in ``tercetctl``, an endpoint without a scheme uses TLS if there are TLS settings.
    """
    scheme = "https" if has_tls else "http"
    return tuple(part if "://" in part else f"{scheme}://{part}" for part in split_list(text))


def require_observable(plan: Plan) -> None:
    """Raise ``ValueError`` if the plan is not safe to run against an existing cluster."""
    # This comes first and shows no URL, because a password with a comma is spread over several.
    if any("@" in url for url in plan.endpoints):
        raise ValueError("--endpoints: a URL must not contain a user or a password; pass --user instead")
    for url in plan.endpoints:
        read_url(url)
    if plan.schedule or plan.lasting:
        raise ValueError("faults cannot be injected into an external cluster")
    if plan.against or plan.mutation:
        raise ValueError("--endpoints cannot be combined with --against or --mutation")
    if plan.features:
        raise ValueError(
            "feature workloads cannot be combined with --endpoints: they may modify others' data"
        )
    if plan.main_workload in WORKLOADS and plan.main_workload not in _ALLOWED_WORKLOADS:
        raise ValueError(
            f"--workload {plan.main_workload}: "
            f"--endpoints supports only {', '.join(_ALLOWED_WORKLOADS)}, or a file"
        )


def run_observing(
    plans: Iterable[Plan], directory: Path, credentials: Credentials
) -> Generator[RunResult, None, None]:
    """Run the plans in order against ``plan.endpoints``, and save every run that is not valid.

    Raises:
        NeverStarted: The cluster cannot be reached or denies access, before or after a workload. That run has
            no verdict.
    """
    for plan in plans:
        outcome, record = trio.run(_observe, plan, credentials)
        if outcome.verdict != "valid":
            save_run(directory / f"seed-{plan.seed}", outcome, record)
        yield outcome


def observing_plans(seeds: Iterable[int], constraints: Constraints) -> Iterator[Plan]:
    """Return the plan of each seed, without faults. Raise ``ValueError`` if the constraints name any."""
    if any(constraints.only.get(factor) for factor in ("kind", "scenario", "lasting")):
        raise ValueError("--faults: faults cannot be injected into an external cluster")
    constraints = msgspec.structs.replace(constraints.outside_simulator(), kinds=frozenset())
    return campaign_plans(seeds, constraints.with_defaults(main=_SAFE_WORKLOADS, feature=()))


async def _observe(plan: Plan, credentials: Credentials) -> tuple[RunResult, Record]:
    """Run one plan under a new key prefix, delete its keys, and check its history.

    Raises ``NeverStarted`` if the cluster cannot be used, before or after the workload.
    """
    workload = workload_for(plan)
    began_ns = time.monotonic_ns()
    began_cpu_seconds = time.process_time()
    prefix = f"{_KEY_ROOT}{secrets.token_hex(8)}/".encode()
    async with _direct_client(plan.endpoints, credentials) as client:
        try:
            revision = await _require_access(client, prefix)
            await require_whole_api(client, plan.main_workload, prefix)
            version = await _version(client)
        except TercetError as error:
            raise NeverStarted(f"cannot use the cluster: {_explain(error)}") from None
        # Other users of the cluster also create revisions, so the history is not closed.
        workload.recorder.header = msgspec.structs.replace(
            workload.recorder.header, closed=False, start_revision=revision
        )
        try:
            try:
                await _run_clients(plan, workload, credentials, prefix, client, began_ns)
                violations = await _compare_hashes(client, prefix, credentials)
            finally:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + _FINISH_SECONDS):
                    await _delete_keys(client, prefix)
        except TercetError as error:
            # Watchers that have lost access look as if the cluster had withheld their events.
            raise NeverStarted(
                f"seed {plan.seed} has no verdict, and may have left keys under {prefix.decode()}, because "
                f"the cluster can no longer be used: {_explain(error)}"
            ) from None
    result = _result_without_faults(
        plan,
        workload,
        violations,
        elapsed_seconds=(time.monotonic_ns() - began_ns) / 1e9,
        cpu_seconds=time.process_time() - began_cpu_seconds,
    )
    outcome, record = check_run(plan, workload, result)
    return msgspec.structs.replace(outcome, version=version), record


def _result_without_faults(
    plan: Plan, workload: Clients, violations: list[Violation], *, elapsed_seconds: float, cpu_seconds: float
) -> Result:
    """Return a run's result. The fields that describe faults or the inside of a simulation stay empty."""
    return Result(
        seed=plan.seed,
        nodes=len(plan.endpoints),
        digest="",
        virtual_seconds=elapsed_seconds,
        cpu_seconds=cpu_seconds,
        operations=workload.operations,
        events=0,
        faults_fired={},
        points={},
        violations=violations,
        schedule=(),
        timeline=[],
        compactions=[],
    )


def _direct_client(urls: tuple[str, ...], credentials: Credentials) -> RpcClient:
    """Return an unopened client that bypasses the proxies."""
    world = real_world("observer", write_log=lambda line: None)
    client = open_client(world, urls, tls=credentials.tls, login=credentials.login)
    if credentials.token:
        client.metadata = (("token", credentials.token),)
    return client


def _explain(error: TercetError) -> str:
    """Return the error's text, followed by the next step if one is known."""
    if isinstance(error, rpc_errors.RpcError) and error.message in _ADVICE:
        return f"{error}; {_ADVICE[error.message]}"
    if isinstance(error, Unreachable | NotProcessed | ConnectionLost):
        return f"{error}. {_TLS_ADVICE}"
    return str(error)


async def _require_access(client: RpcClient, prefix: bytes) -> int:
    """Log in, and return the cluster's revision. Raise ``TercetError`` without access to ``prefix``.

    A workload records a denied request as a failed operation, so its run would pass without testing anything.
    """
    await client.renew_token()
    end = prefix_end(prefix)
    revision = (await client.get(prefix, range_end=end, limit=1)).header.revision
    # The prefix is new, so this deletes nothing. It only tests the permission to write.
    try:
        await client.delete(prefix, range_end=end)
    except Rejected as error:
        if error == rpc_errors.PERMISSION_DENIED:  # a server with Kubernetes' API subset has another error
            raise
    return revision


async def _version(client: RpcClient) -> str:
    """Return the etcd version that a member reports, or "" if this user may not request its status."""
    with suppress(Rejected):
        return (await client.status()).version
    return ""


class _ProxyClientContext(RealClientContext):
    """Creates clients that act as the campaign's user, instead of the user of a simulated cluster."""

    login: tuple[str, str] | None = None
    #: Has the first token. Without one, the cluster would take the user from the proxy's certificate.
    metadata: tuple[tuple[str, str], ...] = ()

    def _open(
        self, urls: tuple[str, ...], request_timeout: float, login: tuple[str, str] | None
    ) -> RpcClient:
        client = super()._open(urls, request_timeout, self.login)
        client.metadata = self.metadata
        return client


async def _run_clients(
    plan: Plan, workload: Clients, credentials: Credentials, prefix: bytes, observer: RpcClient, began_ns: int
) -> None:
    """Run the workload's clients for ``plan.seconds`` through proxies, with the token of ``observer``."""
    with tempfile.TemporaryDirectory(prefix="tercet-") as directory:
        async with trio.open_nursery() as proxies:
            urls = tuple(f"unix://{directory}/{number}" for number in range(len(plan.endpoints)))
            for url, endpoint in zip(urls, plan.endpoints, strict=True):
                config = _proxy_config(url, endpoint, credentials, prefix)
                await proxies.start(run_proxy, real_world("proxy", write_log=lambda line: None), config)
            stop = trio.Event()
            async with trio.open_nursery() as clients:
                for number in range(plan.clients):
                    context = _ProxyClientContext(lambda: urls, number, plan.clients, stop, began_ns)
                    context.login = credentials.login
                    context.metadata = observer.metadata
                    clients.start_soon(workload.client, context)
                await trio.sleep(plan.seconds)
                stop.set()
                clients.cancel_scope.deadline = trio.current_time() + _FINISH_SECONDS
            proxies.cancel_scope.cancel()


def _proxy_config(listen_url: str, endpoint: str, credentials: Credentials, prefix: bytes) -> ProxyConfig:
    """Return the configuration of a proxy to one endpoint that adds ``prefix`` to every key."""
    return ProxyConfig(
        endpoints=(endpoint,),
        tls=credentials.tls,
        shares_identity=True,
        namespace=prefix,
        front=MemberConfig(listen_client_urls=(listen_url,)),
    )


async def _delete_keys(client: RpcClient, prefix: bytes) -> None:
    """Delete all keys with ``prefix``; one at a time if the server supports only Kubernetes' API subset."""
    end = prefix_end(prefix)
    try:
        await client.delete(prefix, range_end=end)
    except Rejected:
        for kv in (await client.get(prefix, range_end=end)).kvs:
            unchanged = Compare.mod_revision(kv.key, "=", kv.mod_revision)
            await client.txn((unchanged,), (Delete(kv.key),), (Get(kv.key),))


class _MemberHash(NamedTuple):
    """A member's response to HashKV. The hash covers the revisions from ``compact_revision`` on."""

    compact_revision: int
    hash: int


async def _compare_hashes(client: RpcClient, prefix: bytes, credentials: Credentials) -> list[Violation]:
    """Report members that have the same compaction revision but different hashes at one revision.

    A mismatch counts only if it occurs in ``_HASH_COMPARISONS`` attempts in a row. A member that returns an
    error is left out. Different compaction revisions end the check without a violation.
    """

    def member_client(url: str) -> RpcClient:
        member = _direct_client((url,), credentials)
        member.metadata = client.metadata
        return member

    hashes: dict[str, _MemberHash] = {}
    for _ in range(_HASH_COMPARISONS):
        revision = (await client.get(prefix)).header.revision
        hashes = await _request_hashes(client.endpoints, member_client, revision)
        are_comparable = len({reported.compact_revision for reported in hashes.values()}) == 1
        are_equal = len(set(hashes.values())) == 1
        if not are_comparable or are_equal:
            return []
        await trio.sleep(1)
    summary = ", ".join(f"{url} hash {reported.hash:08x}" for url, reported in hashes.items())
    keys = await differing_keys({url: member_client(url) for url in hashes}, revision)
    detail = f"data differ at revision {revision}: {summary}{keys}"
    return [Violation(Checker.DIVERGENCE, "convergence", detail)]


async def _request_hashes(
    urls: Iterable[str], member_client: Callable[[str], RpcClient], revision: int
) -> dict[str, _MemberHash]:
    """Return the hash of each member at a revision, by URL. A member that returns an error is left out."""
    hashes = {}
    for url in urls:
        async with member_client(url) as member:
            try:
                request = rpc.HashKVRequest(revision=revision)
                response = await member.call(_HASH_KV, request, rpc.HashKVResponse.FromString)
            except TercetError:
                continue  # the member lags, or permission is denied
            hashes[url] = _MemberHash(response.compact_revision, response.hash)
    return hashes
