"""JWT tokens: signing algorithms, invalid options and forged tokens."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache
from pathlib import Path

import jwt
import pytest
import trio
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from tercet.core.auth.values import Identity
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.auth.jwt import JwtTokens
from tercet.net.server.auth.tokens import parse_options
from tercet.net.world import World

from tests.support.net.server.auth.harness import PASSWORDS, AuthHarness, with_auth_harness
from tests.support.net.tls.certificates import Authority
from tests.support.saved_files import EDITED
from tests.support.simulated_host import run_in_world

Keys = tuple[bytes, bytes]  # public, private


def _pem(private: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey) -> Keys:
    return (
        private.public_key().public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        ),
        private.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        ),
    )


@pytest.fixture(scope="module")
def keys() -> dict[str, Keys]:
    rsa_key = _pem(rsa.generate_private_key(65537, 2048))
    return {
        "RS256": rsa_key, "PS256": rsa_key, "RS512": rsa_key,
        "ES256": _pem(ec.generate_private_key(ec.SECP256R1())),
        "ES384": _pem(ec.generate_private_key(ec.SECP384R1())),
        "EdDSA": _pem(ed25519.Ed25519PrivateKey.generate()),
        "HS256": (b"", b"a shared secret of at least thirty-two bytes"),
    }  # fmt: skip


def _tokens(
    keys: Keys, method: str, wall: Callable[[], float] = lambda: 1000.0, *, only: str = "", **options: str
) -> JwtTokens:
    files = {"pub": keys[0], "priv": keys[1]}
    named = {"pub-key": "pub", "priv-key": "priv"}
    if only:
        named = {only: named[only]}
    if not keys[0]:
        named.pop("pub-key")
    return JwtTokens({"sign-method": method, **named, **options}, files.__getitem__, wall)


@cache  # loading an RSA key validates it, which is slow
def _bound_key(key: object, method: str) -> jwt.PyJWK:
    return jwt.PyJWK(jwt.get_algorithm_by_name(method).to_jwk(key, as_dict=True), method)


def _sign(claims: dict[str, object], key: object, method: str) -> str:
    return jwt.encode(claims, _bound_key(key, method), algorithm=method)


@pytest.mark.parametrize("method", ["RS256", "RS512", "PS256", "ES256", "ES384", "EdDSA", "HS256"])
def test_token_is_valid_until_it_expires(keys: dict[str, Keys], method: str) -> None:
    now = [1000.0]
    tokens = _tokens(keys[method], method, lambda: now[0], ttl="90s")
    token = tokens.issue("", "", "alice", 7)
    assert jwt.get_unverified_header(token)["alg"] == method
    for now[0] in (1000.0, 1089.0, 1089.5):
        assert tokens.look_up(token) == Identity("alice", 7)
    assert tokens.owner(token) == "alice"
    now[0] = 1090.0
    assert tokens.look_up(token) is None
    assert tokens.owner(token) == ""
    assert tokens.look_up(token[:-4] + "AAAA") is None


def test_public_key_verifies_but_cannot_sign(keys: dict[str, Keys]) -> None:
    token = _tokens(keys["ES256"], "ES256").issue("", "", "alice", 7)
    checker = _tokens(keys["ES256"], "ES256", only="pub-key")
    assert checker.look_up(token) == Identity("alice", 7)
    with pytest.raises(RpcError, match="verify-only key"):
        checker.require_signing()
    with pytest.raises(RpcError, match="verify-only key"):
        checker.issue("", "", "alice", 7)


def test_token_is_that_of_the_baseline() -> None:
    """In a rolling upgrade, each build verifies the tokens of the other. Version 0.2 issues this one."""
    token = (
        "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJ1c2VybmFtZSI6ImFsaWNlIiwicmV2aXNpb24iOjcsImV4cCI6MTMwMH0"
        ".XBUmrDRO9lqPEUSzbyDgkUMAuoMt7vka3_sORLCdosw"
    )
    tokens = _tokens((b"", b"a shared secret of at least thirty-two bytes\n"), "HS256")
    assert tokens.look_up(token) == Identity("alice", 7)
    assert tokens.issue("", "", "alice", 7) == token


def test_keys_may_have_a_bom_and_blank_lines(keys: dict[str, Keys]) -> None:
    public, private = (b"\xef\xbb\xbf" + key.replace(b"\n", b"\r\n\r\n") for key in keys["ES256"])
    token = _tokens((public, private), "ES256").issue("", "", "alice", 7)
    assert _tokens(keys["ES256"], "ES256").look_up(token) == Identity("alice", 7)


def test_forged_and_malformed_tokens_are_rejected(keys: dict[str, Keys]) -> None:
    tokens = _tokens(keys["RS256"], "RS256", only="pub-key")
    claims = {"username": "root", "revision": 7, "exp": 2000}
    private = serialization.load_pem_private_key(keys["RS256"][1], None, unsafe_skip_rsa_key_validation=True)
    forged = [
        _sign(claims, rsa.generate_private_key(65537, 2048), "RS256"),
        _sign(claims, private, "RS512"),
        _sign(claims, private, "PS256"),
        jwt.encode(claims, "", algorithm="none"),
        _sign({"username": "root", "exp": 2000}, private, "RS256"),
        _sign({"revision": 7, "exp": 2000}, private, "RS256"),
        _sign({"username": "root", "revision": 7}, private, "RS256"),
        *(
            _sign({**claims, "revision": revision}, private, "RS256")
            for revision in (0, -1, 2**64, "7", True)
        ),
        _sign({**claims, "exp": math.inf}, private, "RS256"),
        _sign({**claims, "username": 7}, private, "RS256"),
        _sign({**claims, "exp": 999}, private, "RS256"),
        "", "x", "a.b.c", "letters.5", "é",
    ]  # fmt: skip
    assert [token for token in forged if tokens.look_up(token) is not None] == []
    for revision in (1, 2**64 - 1):
        token = _sign({**claims, "revision": revision}, private, "RS256")
        assert tokens.look_up(token) == Identity("root", revision)


def test_certificate_can_supply_the_public_key(tmp_path: Path) -> None:
    pair = Authority(tmp_path).sign("tokens")
    token = _tokens((pair.certificate, pair.key), "ES256").issue("", "", "alice", 7)
    assert _tokens((pair.certificate, b""), "ES256", only="pub-key").look_up(token) == Identity("alice", 7)


@pytest.mark.parametrize("form", EDITED)
def test_key_files_load_as_editors_save_them(keys: dict[str, Keys], form: str) -> None:
    public, private = map(EDITED[form], keys["ES256"])
    token = _tokens((public, private), "ES256").issue("", "", "alice", 7)
    assert _tokens(keys["ES256"], "ES256").look_up(token) == Identity("alice", 7)


def test_cache_of_verified_tokens_is_bounded(keys: dict[str, Keys]) -> None:
    tokens = _tokens(keys["HS256"], "HS256")
    issued = [tokens.issue("", "", "alice", revision) for revision in range(1, 1003)]
    assert all(map(tokens.look_up, issued))
    assert [token for token in issued if tokens.owner(token)] == issued[1000:]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("jwt", "signature method"),
        ("jwt,sign-method=none,priv-key=k", "signature method"),
        ("jwt,sign-method=XX,priv-key=k", "signature method"),
        ("jwt,sign-method=RS256", "missing key data"),
        ("jwt,sign-method=HS256,pub-key=k", "missing key data"),
        ("jwt,sign-method=RS256,priv-key=es", "key type does not match RS256"),
        ("jwt,sign-method=ES384,priv-key=es", "secp384r1"),
        ("jwt,sign-method=ES256,priv-key=es,pub-key=other", "don't match"),
        ("jwt,sign-method=ES256,priv-key=junk", "junk: no line starts with -----BEGIN"),
        ("jwt,sign-method=ES256,priv-key=empty,pub-key=other", "empty: the file is empty"),
        ("jwt,sign-method=HS256,priv-key=empty", "empty is empty"),
        ("jwt,sign-method=ES256,pub-key=es", "es: the file has only PRIVATE KEY"),
        ("jwt,sign-method=ES256,pub-key=junk", "no public key found in junk"),
        ("jwt,sign-method=ES256,priv-key=es,color=red", "invalid auth options"),
        ("jwt,sign-method=ES256,priv-key=es,ttl=soon", "soon"),
    ],
)
def test_invalid_option_is_rejected_at_startup(keys: dict[str, Keys], text: str, words: str) -> None:
    files = {"es": keys["ES256"][1], "other": keys["ES384"][0], "junk": b"junk", "k": b"secret", "empty": b""}
    kind, options = parse_options(text)
    assert kind == "jwt"
    with pytest.raises(ValueError, match=words):
        JwtTokens(options, files.__getitem__, lambda: 0.0)


@pytest.mark.parametrize("text", ["jwt,x", "jwt,a=b=c", "jwt,a=1,a=2"])
def test_malformed_options_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="invalid auth options"):
        parse_options(text)


def test_auth_change_invalidates_signed_tokens(keys: dict[str, Keys]) -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        get = rpc.RangeRequest(key=b"a/x")
        token = harness.tokens["alice"]
        assert token.count(".") == 2
        assert (await harness.wait("KV/Range", get, token=token)).kvs[0].value == b"secret-a"
        put = await harness.complete("KV/Put", rpc.PutRequest(key=b"a/x"), token=token)
        assert put.status == (0, "")
        await harness.wait("Auth/RoleAdd", rpc.AuthRoleAddRequest(name="new"), token=harness.tokens["root"])
        old = (3, "etcdserver: revision of auth store is old")
        assert (await harness.complete("KV/Range", get, token=token)).status == old
        assert (await harness.complete("KV/Put", rpc.PutRequest(key=b"a/x"), token=token)).status == old
        stream = harness.open(nursery, "KV/RangeStream", token=token)
        stream.request(get)
        await stream.finished.wait()
        assert stream.status == old
        renewed = await harness.log_in("alice")
        assert (await harness.complete("KV/Range", get, token=renewed)).status == (0, "")
        await harness.world.clock.sleep(301)
        rejected = (16, "etcdserver: invalid auth token")
        assert (await harness.complete("KV/Range", get, token=renewed)).status == rejected

    def prepare(world: World) -> None:
        world.disk.make_dirs("/keys")
        world.disk.write_atomic("/keys/priv", keys["EdDSA"][1])

    with_auth_harness(test, prepare=prepare, auth_token="jwt,sign-method=EdDSA,priv-key=/keys/priv")


@pytest.mark.parametrize(("option", "status"), [
    ("jwt,sign-method=EdDSA,pub-key=/keys/pub", (2, "auth: token signing attempted with verify-only key")),
    ("", (3, "etcdserver: authentication failed, invalid user ID or password")),
])  # fmt: skip
def test_member_with_only_a_public_key_or_no_token_type_issues_no_tokens(
    keys: dict[str, Keys], option: str, status: tuple[int, str]
) -> None:
    async def run(world: World) -> None:
        world.disk.make_dirs("/keys")
        world.disk.write_atomic("/keys/pub", keys["EdDSA"][0])
        harness = AuthHarness(world, auth_token=option, bcrypt_cost=4)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.services.run)
            await world.clock.sleep(0.01)
            add = rpc.AuthUserAddRequest(name="root", password=PASSWORDS["root"])
            await harness.wait("Auth/UserAdd", add)
            await harness.wait("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
            await harness.wait("Auth/AuthEnable", rpc.AuthEnableRequest())
            login = rpc.AuthenticateRequest(name="root", password=PASSWORDS["root"])
            call = await harness.complete("Auth/Authenticate", login)
            assert call.status == status
            nursery.cancel_scope.cancel()

    run_in_world(run)
