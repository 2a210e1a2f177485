"""When a port requires a certificate, and when a client dials with TLS."""

from __future__ import annotations

import pytest

from tercet.net.common.address import read_url
from tercet.net.tls.settings import ClientTls, TlsSettings, uses_tls


@pytest.mark.parametrize(
    ("scheme", "ca_file", "is_required"),
    [("https", "ca", True), ("unixs", "ca", True), ("http", "ca", False), ("https", "", False)],
)
def test_port_requires_a_certificate_only_with_tls_and_a_chosen_ca(scheme, ca_file, is_required):
    settings = TlsSettings("cert", "key", trusted_ca_file=ca_file, client_cert_auth=True)
    assert settings.requires_certificate(read_url(f"{scheme}://db:2379")) == is_required


@pytest.mark.parametrize(
    ("settings", "encrypted"),
    [
        (None, {"https://db:1"}),
        (ClientTls(), {"https://db:1", "db:1"}),
        (ClientTls(from_secret=True), {"https://db:1", "db:1", "http://db:1"}),
    ],
)
def test_only_a_secret_overrules_the_scheme_of_an_endpoint(settings, encrypted):
    urls = ("https://db:1", "db:1", "http://db:1")
    assert {url for url in urls if uses_tls(settings, read_url(url))} == encrypted
