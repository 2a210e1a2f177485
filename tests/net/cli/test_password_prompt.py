"""Tests of the password prompt of the ``tercet`` commands."""

from __future__ import annotations

import click
import pytest
from click.testing import CliRunner

from tercet.net.cli.ctl.top import top
from tercet.net.cli.password_prompt import read_password


def test_end_of_input_reports_how_to_pass_the_password() -> None:
    result = CliRunner().invoke(top, ["--once", "--user=root"], input="")
    assert result.exit_code == 2
    assert "the password of root is missing: pass --user root:PASSWORD" in result.output


@pytest.mark.parametrize("data", [b"s3c ret\n", b"s3c ret", b"\xef\xbb\xbfs3c ret\r\n"])
def test_line_ending_and_byte_order_mark_are_not_part_of_the_password(data: bytes) -> None:
    with CliRunner().isolation(input=data):
        assert read_password("root") == "s3c ret"


@pytest.mark.parametrize(("data", "cause"), [(b"s3cr\xe9t\n", "UTF-8"), (b"s3cret \n", "spaces")])
def test_unusable_password_is_reported_but_not_shown(data: bytes, cause: str) -> None:
    with CliRunner().isolation(input=data), pytest.raises(click.UsageError, match=cause) as caught:
        read_password("root")
    assert "s3c" not in caught.value.message
