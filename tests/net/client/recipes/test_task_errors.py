"""The text that a job stores for an error."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio

from tercet.net.client.recipes.task_errors import describe_error
from tercet.net.statemachine.jobs.options import ERROR_CHARACTERS_MAX


def chain(*errors: Exception) -> Exception:
    """Return the first error. Each is caused by the next."""
    for error, cause in pairwise(errors):
        error.__cause__ = cause
    return errors[0]


def group(*errors: Exception) -> Exception:
    return ExceptionGroup("group", errors)


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (OSError("a"), "OSError: a"),
        (OSError("\ud800"), "OSError: ?"),
        (chain(ValueError(), OSError("a")), "ValueError; OSError: a"),
        (group(OSError("a"), OSError("a")), "OSError: a"),
        (
            group(chain(ValueError(), group(OSError("a"))), group(OSError("b"))),
            "ValueError; OSError: a; OSError: b",
        ),
        (chain(*map(OSError, range(9))), "OSError: 0; OSError: 1; OSError: 2; OSError: 8; and 5 more"),
        (
            group(*map(OSError, range(7)), KeyError(), OSError(8)),
            "OSError: 0; OSError: 1; KeyError; OSError: 8; and 5 more",
        ),
    ],
)
def test_text_has_the_leaves_and_their_causes(error: Exception, text: str) -> None:
    assert describe_error(error) == text


def test_context_is_a_cause_unless_it_is_suppressed() -> None:
    error = ValueError()
    error.__context__ = OSError("a")
    assert describe_error(error) == "ValueError; OSError: a"
    error.__suppress_context__ = True
    assert describe_error(error) == "ValueError"


async def test_cancellation_is_no_cause() -> None:
    with pytest.raises(trio.TooSlowError) as raised, trio.fail_after(0):
        await trio.sleep_forever()
    assert describe_error(raised.value) == "trio.TooSlowError"


def test_cycle_of_causes_ends() -> None:
    error = ValueError()
    assert describe_error(chain(error, OSError(), error)) == "ValueError; OSError"


def test_long_messages_displace_no_cause() -> None:
    text = describe_error(chain(ValueError("a" * 999), KeyError("b" * 999), OSError("refused")))
    assert len(text) == ERROR_CHARACTERS_MAX
    assert "; KeyError: 'bbb" in text
    assert text.endswith("; OSError: refused")
