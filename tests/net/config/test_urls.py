"""Tests of the validation of listen, advertised and peer URLs."""

from __future__ import annotations

import pytest

from tercet.net.config.urls import check_url


@pytest.mark.parametrize(
    "url",
    ["http://h:1", "unix://a:1", "unix:///a", "http://[::1]:1", "http://[fe80::1%eth0]:1", "http://:1",
     "http://user@h:1", "http://h:1?q", "http://h:1#f", "http://schlüssel:1"],
)  # fmt: skip
def test_valid_url_is_unchanged(url: str) -> None:
    assert check_url(url) == url


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("h:1", "URL scheme must be http, https, unix, or unixs: h:1"),
        ("/a", "URL scheme must be http, https, unix, or unixs: /a"),
        ("", "URL scheme must be http, https, unix, or unixs: "),
        ("1http://h:1", 'parse "1http://h:1": first path segment in URL cannot contain colon'),
        ("://h:1", 'parse "://h:1": missing protocol scheme'),
        ("\x01", 'parse "\\x01": net/url: invalid control character in URL'),
        ("http://h:x", 'parse "http://h:x": invalid port ":x" after host'),
        ("http://%zz:1", 'parse "http://%zz:1": invalid URL escape "%zz"'),
        ("http://h h:1", 'parse "http://h h:1": invalid character " " in host name'),
        ("http://h", 'URL address does not have the form "host:port": http://h'),
        ("http:h:1", 'URL address does not have the form "host:port": http:h:1'),
        ("http://h:", 'URL address does not have the form "host:port": http://h:'),
        ("http://h:99999", "URL port must be at most 65535: http://h:99999"),
        pytest.param("//a:" * 2000, "URL must have at most 4096 characters, but has 8000", id="long"),
        ("unix://", 'URL does not have the form "unix://path": unix://'),
        ("http://u:p@h:1", 'parse "http://u:***@h:1": URL must not contain a password'),
        ("http://a:b:1", 'URL address does not have the form "host:port": http://a:b:1'),
        ("http://h:1/", "URL must not contain a path: http://h:1/"),
    ],
)
def test_invalid_url_is_rejected_with_etcd_message(url: str, problem: str) -> None:
    with pytest.raises(ValueError) as caught:
        check_url(url)
    assert str(caught.value) == problem
