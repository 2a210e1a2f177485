"""The forms of a file of revocation lists."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from tercet.net.tls.memory_files import MemoryFiles
from tercet.net.tls.revocation import check_revoked
from tercet.net.tls.verify import CertificateRejected

from tests.support.net.tls.certificates import Authority
from tests.support.saved_files import EDITED, in_utf_16


def check(content: bytes, *certificates: bytes) -> None:
    chain = [ssl.PEM_cert_to_DER_cert(certificate.decode()) for certificate in certificates]
    check_revoked(MemoryFiles((("lists", content),)), "lists", chain)


@pytest.mark.parametrize("form", EDITED)
def test_every_list_of_the_file_counts(tmp_path: Path, form: str) -> None:
    authority = Authority(tmp_path)
    revoked = [authority.sign("first"), authority.sign("second")]
    content = EDITED[form](b"".join(Path(authority.revoke(pair.serial)).read_bytes() for pair in revoked))
    check(content, authority.sign("good").certificate)
    for pair in revoked:
        with pytest.raises(CertificateRejected, match=f"{pair.serial:x} revoked"):
            check(content, pair.certificate)


def test_unusable_file_is_named(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "a", fixed_size=True)
    pem = Path(authority.revoke()).read_bytes()
    der = x509.load_pem_x509_crl(pem).public_bytes(Encoding.DER)
    check(der)
    for content, cause in (
        (b"", "is empty"),
        (in_utf_16(pem), "UTF-16"),
        (authority.certificate, "has only CERTIFICATE"),
        (pem + pem[:50], "incomplete PEM block"),
        (der[:50], "is damaged"),
        (der + der, "is damaged"),
    ):
        with pytest.raises(CertificateRejected, match=f"lists.*{cause}"):
            check(content)
