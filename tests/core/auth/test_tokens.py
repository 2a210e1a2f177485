"""Simple tokens, with a clock that the test controls."""

from __future__ import annotations

import pytest

from tercet.core.auth.tokens import CLEAR, SimpleTokens, TokenEvent, digest_of, split_token


def _given(*names: str) -> SimpleTokens:
    tokens = SimpleTokens(10)
    tokens.apply_events([TokenEvent(name, digest_of("L" + name), 5) for name in names], 100)
    return tokens


def test_token_needs_both_its_secret_and_its_index() -> None:
    tokens = _given("alice")
    assert tokens.use("Lalice", 5, 101) == "alice"
    assert tokens.use("Lalice", 6, 101) is None
    assert tokens.use("Lalicf", 5, 101) is None


def test_token_expires_after_its_last_use() -> None:
    tokens = _given("alice")
    assert tokens.use("Lalice", 5, 109.9) == "alice"
    assert tokens.use("Lalice", 5, 119.8) == "alice"
    assert tokens.use("Lalice", 5, 129.8) is None
    assert len(tokens) == 0


def test_sweep_removes_only_expired_tokens() -> None:
    tokens = _given("alice", "bob")
    tokens.use("Lbob", 5, 105)
    tokens.sweep(110)
    assert len(tokens) == 1
    assert tokens.use("Lbob", 5, 110) == "bob"


def test_expired_tokens_leave_no_memory_behind() -> None:
    tokens = _given("alice", "bob")
    tokens.sweep(110)
    assert vars(tokens) == vars(SimpleTokens(10))


def test_invalidating_a_user_keeps_other_users_tokens() -> None:
    tokens = _given("alice", "bob")
    tokens.apply_events([TokenEvent("alice", digest_of("second"), 9), TokenEvent("alice")], 101)
    assert tokens.use("Lalice", 5, 102) is None
    assert tokens.use("second", 9, 102) is None
    assert tokens.use("Lbob", 5, 102) == "bob"
    tokens.apply_events([CLEAR, TokenEvent("bob")], 102)  # bob has no tokens left to invalidate
    assert tokens.use("Lbob", 5, 102) is None


@pytest.mark.parametrize(
    ("token", "parts"),
    [
        ("abc.12", ("abc", 12)), ("abc.0", ("abc", 0)), (".5", ("", 5)), ("abc", None), ("abc.", None),
        ("a.b.c", None), ("a.1.2", None), ("abc.-1", None), ("abc.+1", None), ("abc. 1", None),
        ("abc.١", None), ("abc.99999999999999999999999", None), ("", None),
        ("." + "7" * 20, None), ("abc." + "0" * 20, ("abc", 0)), ("abc." + "0" * 21, None),
        ("abc.18446744073709551615", ("abc", 2**64 - 1)), ("abc.18446744073709551616", None),
    ],
)  # fmt: skip
def test_split_token_parses_secret_dot_index(token: str, parts: tuple[str, int] | None) -> None:
    assert split_token(token) == parts


def test_digest_does_not_contain_the_secret() -> None:
    assert b"secretletters" not in digest_of("secretletters")
    assert digest_of("a") != digest_of("b")


def test_logout_revokes_one_token_even_if_it_is_repeated() -> None:
    tokens = _given("alice", "bob")
    logout = TokenEvent("", digest_of("Lalice"), 5, is_logout=True)
    wrong_index = TokenEvent("", digest_of("Lbob"), 6, is_logout=True)
    tokens.apply_events([logout, logout, wrong_index], 101)
    assert tokens.use("Lalice", 5, 102) is None
    assert tokens.use("Lbob", 5, 102) == "bob"
