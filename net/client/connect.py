"""``connect`` and ``connect_sync``: create a client for a real or a simulated cluster, with its bridge."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import PurePath
from typing import TYPE_CHECKING, Literal, ParamSpec

from ..common.address import read_endpoint, read_url
from ..common.user_input import check_seconds, displayable, split_addresses
from ..config.goflags.go_format import parse_bool
from ..real.client_world import client_world
from ..tls.context import ClientCredentials
from ..tls.directory import client_tls, reject_plaintext
from ..tls.secret import Secret, SecretArgument, certificate_user, find_secret
from ..tls.settings import ClientTls
from ..world import CURRENT_WORLD, World
from .client import Client, rpc_client_of
from .rpc.client import open_client
from .rpc.connection import DEFAULT_KEEPALIVE, PROBE_FRACTION, KeepaliveParams
from .rpc.connector import PROTOCOLS
from .rpc.endpoints import IMPLICIT_ENDPOINTS
from .rpc.identity import LOCAL_FALLBACKS, ClusterIdentity

if TYPE_CHECKING:
    from .bridges.asyncio_bridge import AsyncioScope
    from .bridges.sync import SyncClient

P = ParamSpec("P")

DEFAULT_ENDPOINT = "localhost:2379"


def connect(
    *endpoints: str | Iterable[str],
    timeout: float = 5.0,
    user: str = "",
    password: str = "",
    secret: str | Literal[False] | None = None,
    tls: str | PurePath | None = None,
    cacert: str = "",
    cert: str = "",
    key: str = "",
    insecure_skip_tls_verify: bool | None = None,
    auto_sync_interval: float | None = None,
    world: World | None = None,
) -> Client:
    """Create a client for a cluster, to be used in ``async with`` on Trio or asyncio.

    An omitted argument comes from ``etcdctl``'s variable of the same name, such as ``ETCDCTL_CACERT``. An
    endpoint without a scheme uses TLS if there is a TLS setting, or ``ETCDCTL_INSECURE_TRANSPORT`` is false.
    With a secret, every endpoint uses TLS.

    The client stays with the cluster that sends its first response, and skips endpoints that have another
    cluster ID. If a restore changes the ID, calls raise ``ClusterMismatch``, and only a new client follows.

    Failover:
        If a member is silent for half of the timeout, requests that are safe to repeat move to the next
        endpoint. Commands move after 40% if their member cannot serve a linearizable read. Otherwise they are
        repeated on that member after 80%. New requests also leave a member that then reports no leader.

        The client cannot tell a failed member from a slow one. So a request that moves also stays open on its
        first member, and the call takes the first response. If that member responds before another one has
        accepted a connection, the client returns to it.

        If all members are slow or have no quorum, the client keeps its endpoint.

        Waiting calls share one connection attempt and one login. The pause between attempts grows from 50 ms
        to 0.5 s.

    Checks of the member:
        A watch has no timeout. So while a watch, a subscription or another long poll is open, the client
        checks its member with a linearizable read, twice per timeout. It also does so after a caller's short
        deadline has ended a call.

        After 20% of the timeout without a response, it sends the same read to its other endpoints. It also
        redials its own, which may be a load balancer. It moves if one of them responds, and its member still
        has not after another 10%. After a slow check, the next one waits twice as long as that has taken, up
        to the timeout. This also works with etcd, and ``tercet grpc-proxy`` does the same, with a timeout of
        5 s.

        The check reads the key ``tercet/member-check`` without a token. With authentication, a member's
        metrics may count it as a rejected ``Range``.

    Overload:
        In a member, commands, queries and writes wait in the order of their arrival. For commands and writes,
        the member's request timeout caps the client's.

        In the client, the calls of one method wait beyond a limit: 200 for each second of ``timeout``, from
        200 to 1,024. For commands, it is 1,024. Long polls do not count. While the oldest call has waited for
        half of its time, the client sends the newest one first. Otherwise, a lasting overload would leave
        every call too little time.

        A request carries the earlier deadline of a Trio or AnyIO cancel scope. On asyncio, the requests that
        enter a block do not. Postponing the deadline does not reach a request in flight. The client repeats
        that request if it is safe to, and otherwise raises ``OutcomeUnknown``.

    Other clusters:
        The client checks an endpoint's cluster ID before it sends a request or a password. Only TLS protects
        against an attacker. etcd's gRPC proxy can switch clusters behind an open connection, and a learner of
        etcd receives the authentication token before it reveals its ID.

        Another incarnation counts as another cluster, unless it was recovered or restored after the client's.
        The client follows such a successor if its own incarnation is unreachable or has no leader, and never
        returns. etcd reports no incarnation.

    Example::

        async with tercet.connect("n1:2379,n2:2379", timeout=10) as db:
            await db.put("greeting", "hello")

    Args:
        endpoints: Addresses of members, such as ``localhost:2379`` or ``https://10.0.0.1:2379``. Pass several
            as arguments, as a list, or separated by commas. Every address of a host name is tried. The
            default is ``ETCDCTL_ENDPOINTS``, or else ``localhost:2379``, followed by the ports 22379 and
            32379 if the default ``tercet cluster`` or the cluster of port 2379 runs there.
        timeout: The timeout of each request, and of opening a watch, in seconds, > 0.
        user: The user name, if the cluster has authentication enabled.
        password: The user's password.
        secret: The output of ``tercet secret``, or several, separated by commas. The client is then the user
            ``root``, or ``user`` if that is given. None: use ``TERCET_SECRET`` or ``TERCET_SECRET_FILE``, if
            set, unless the client has certificates. False: no secret. A simulation ignores it.
        tls: The directory of ``tercet certs``. The client presents the certificate of ``user`` if there is no
            password. Otherwise it presents the only client's there or, without one, a member's. None: use the
            next four arguments, which are for certificates from other sources.
        cacert: Path of a PEM file with the CA certificates to trust; "": the system's CAs.
        cert: Path of the client certificate, if the cluster requires one.
        key: Path of the client certificate's private key.
        insecure_skip_tls_verify: Accept any server certificate. This allows impersonation of the cluster.
        auto_sync_interval: Seconds, > 0, between updates of the endpoints from the client URLs that the
            voters advertise, so that all members can be replaced. None: use only ``endpoints``.
        world: The host environment (clock, network). None: the simulated host that the caller runs on, or
            else the real host.

    Returns:
        The client, which must be entered before it is used.

    Raises:
        ValueError: A duration is not positive, or an endpoint, the secret, a TLS setting or a file of ``tls``
            is invalid.
        TypeError: An argument has a type that it cannot take, such as a text for a duration.
        OSError: ``cacert``, ``cert`` or ``key`` cannot be read.
    """
    check_seconds("timeout", timeout)
    if auto_sync_interval is not None:
        check_seconds("auto_sync_interval", auto_sync_interval)
    if insecure_skip_tls_verify not in (None, False, True):  # the text "false" would skip the verification
        raise TypeError(f"insecure_skip_tls_verify must be True or False, got {insecure_skip_tls_verify!r}")
    if world is None:
        world = client_world("client")
    environment = world.environment
    given = _given_texts(endpoints)
    urls = _endpoint_urls(environment, given)
    identity = ClusterIdentity()
    if urls is None:
        urls = [DEFAULT_ENDPOINT, *LOCAL_FALLBACKS]
        identity = ClusterIdentity(LOCAL_FALLBACKS)
    login = _credentials(environment, user, password)
    user, password = login or ("", password)
    has_tls_arguments = bool(cacert or cert or key or insecure_skip_tls_verify)
    if isinstance(secret, str) and (has_tls_arguments or tls is not None):
        raise ValueError("secret= replaces tls, cacert, cert, key and insecure_skip_tls_verify: omit them")
    if tls is not None:
        if has_tls_arguments:
            raise ValueError("tls= replaces cacert, cert, key and insecure_skip_tls_verify: omit them")
        reject_plaintext(urls)
        settings: ClientTls | None = client_tls(world, str(tls), "" if password else user)
    else:
        settings = _tls_settings(environment, cacert, cert, key, insecure_skip_tls_verify)
        if shared := _secret_of(environment, secret, settings):
            settings = world.cached(Secret.client_tls, shared, certificate_user(user, password))
        # ``secure`` is False for an http URL, and None for an endpoint without a scheme.
        elif settings is not None and any(read_url(url).secure is not False for url in urls):
            # Report unusable files now, not after the timeout.
            ClientCredentials(world, settings, protocols=PROTOCOLS, cached=world.cached).context()
    names_user = tls is not None or (settings is not None and settings.from_secret)
    if names_user and not password:
        login = None  # the certificate authenticates the user
    probe = timeout * PROBE_FRACTION
    keepalive = KeepaliveParams(dial=min(DEFAULT_KEEPALIVE.dial, probe), wait_for_settings=True, probe=probe)
    client = open_client(
        world,
        urls,
        request_timeout=timeout,
        tls=settings,
        login=login,
        keepalive=keepalive,
        identity=identity,
    )
    if given is None:
        IMPLICIT_ENDPOINTS.send(client.connector.endpoints)
    return Client(client, auto_sync_interval, bridge=bridge_to_asyncio)


def bridge_to_asyncio(db: Client) -> AsyncioScope:
    """Return a scope that opens ``db`` in a Trio thread, and yields its proxy for asyncio."""
    from .bridges.asyncio_bridge import AsyncioScope  # lazy: Trio programs never need it

    client = rpc_client_of(db)
    scope = AsyncioScope(db, client.request_timeout)
    client.ping_application = scope.thread.ping
    return scope


def _with_arguments_of(create: Callable[P, Client]) -> Callable[P, SyncClient]:
    """Define ``connect_sync`` so that type checkers give it the parameters of ``create``."""

    def connect_sync(*args: P.args, **kwargs: P.kwargs) -> SyncClient:
        """Create a ``SyncClient``, for scripts and threaded servers. The arguments are those of ``connect``.

        Use it in ``with``, or keep it in a global variable for the life of the program.

        Example::

            with tercet.connect_sync(timeout=10) as db:
                db.put("greeting", "hello")
                assert db.get("greeting") == "hello"
        """
        from .bridges.sync import SyncClient  # lazy: async programs never need it

        return SyncClient(partial(create, *args, **kwargs))

    return connect_sync


connect_sync = _with_arguments_of(connect)


def _secret_of(
    environment: Mapping[str, str], given: SecretArgument, settings: ClientTls | None
) -> Secret | None:
    """Return the client's secret, or None. Certificates in ``settings`` precede that of the environment."""
    is_simulated = CURRENT_WORLD.get(None) is not None  # its members have no secret either
    has_certificates = settings is not None and settings != ClientTls()
    if is_simulated or (given is None and has_certificates):
        return None
    return find_secret(environment, given)


def _given_texts(endpoints: tuple[str | Iterable[str], ...]) -> list[str] | None:
    """Return the texts in the argument ``endpoints``; None if it is omitted."""
    texts: list[str] = []
    for argument in endpoints:
        is_list = isinstance(argument, Iterable) and not isinstance(argument, str)
        texts += argument if is_list else [argument]  # type: ignore[list-item]
    if not all(isinstance(text, str) for text in texts):
        raise TypeError(displayable(f'endpoints must be texts such as "host:2379", got {endpoints!r}'))
    return None if not endpoints or texts == [""] else texts


def _endpoint_urls(environment: Mapping[str, str], texts: list[str] | None) -> list[str] | None:
    """Return the single addresses of ``texts`` or of ``ETCDCTL_ENDPOINTS``; None if both are omitted."""
    if texts is None:
        from_environment = environment.get("ETCDCTL_ENDPOINTS", "")
        if not from_environment:
            return None
        texts = [from_environment]
    urls = list(split_addresses(*texts))
    for url in urls:
        read_endpoint(url)
    return urls


def _tls_settings(
    environment: Mapping[str, str], cacert: str, cert: str, key: str, skip_verify: bool | None
) -> ClientTls | None:
    """Return the TLS settings from the arguments and ``etcdctl``'s variables, or None if there are none."""
    if skip_verify is None:
        skip_verify = _boolean_variable(environment, "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", default=False)
    tls = ClientTls(
        ca_file=cacert or environment.get("ETCDCTL_CACERT", ""),
        cert_file=cert or environment.get("ETCDCTL_CERT", ""),
        key_file=key or environment.get("ETCDCTL_KEY", ""),
        insecure_skip_verify=skip_verify,
    )
    allows_plaintext = _boolean_variable(environment, "ETCDCTL_INSECURE_TRANSPORT", default=True)
    return None if allows_plaintext and tls == ClientTls() else tls


def _boolean_variable(environment: Mapping[str, str], name: str, *, default: bool) -> bool:
    """Return a Boolean environment variable; ``default`` if it is empty. Raises ``ValueError``."""
    text = environment.get(name) or str(default)
    try:
        return parse_bool(text)
    except ValueError:
        raise ValueError(f"{name} must be true or false, got {text!r}") from None


def _credentials(environment: Mapping[str, str], user: str, password: str) -> tuple[str, str] | None:
    """Return the name and password. As in ``etcdctl``, ``ETCDCTL_USER`` may be ``name:password``."""
    password = password or environment.get("ETCDCTL_PASSWORD", "")
    if not user:
        user = environment.get("ETCDCTL_USER", "")
        if not password:
            user, _, password = user.partition(":")
    return (user, password) if user else None
