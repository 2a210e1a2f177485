"""Which TLS errors are attributed to the secret. ``test_secret.py`` causes the common ones on a member."""

from __future__ import annotations

import ssl

import pytest

from tercet.net.tls.connection import is_unexpected_eof
from tercet.net.tls.mismatch import SecretMismatch, dial_error, read_error, rejection_reason


def error(kind: type[OSError], reason: str | None = None, **attributes: object) -> OSError:
    problem = kind()
    vars(problem).update(reason=reason, **attributes)
    return problem


#: An error, and a part of its explanation in a dial, in a read and on a listener; "" for none.
ERRORS = [
    (error(ssl.SSLCertVerificationError, verify_code=20), "another secret", "", "not valid here"),
    (error(ssl.SSLCertVerificationError, verify_code=10), "another secret", "", "has expired"),
    (error(ssl.SSLError, "WRONG_VERSION_NUMBER"), "it has no secret", "", ""),
    (error(ssl.SSLError, "PEER_DID_NOT_RETURN_A_CERTIFICATE"), "", "", "it has no secret"),
    (error(ssl.SSLError, "TLSV1_ALERT_UNKNOWN_CA"), "the first one", "the first one", "trusts another CA"),
    (error(ssl.SSLError, "UNEXPECTED_EOF_WHILE_READING"), "it closed", "", ""),
    (error(ssl.SSLEOFError), "it closed", "", ""),
    (error(ConnectionResetError), "it closed", "", ""),
    (error(ssl.SSLError, "NO_SHARED_CIPHER"), "", "", ""),
    (TimeoutError(), "", "", ""),
]


@pytest.mark.parametrize(("problem", "in_dial", "in_read", "on_listener"), ERRORS)
def test_only_errors_that_a_secret_can_cause_are_attributed_to_it(
    problem: OSError, in_dial: str, in_read: str, on_listener: str
) -> None:
    for raised, part in ((dial_error(problem), in_dial), (read_error(problem), in_read)):
        assert (isinstance(raised, SecretMismatch) and part in str(raised)) if part else raised is problem
    reason = rejection_reason(problem, is_plaintext=False)
    assert on_listener in reason if on_listener else reason == ""
    assert "it has no secret" in rejection_reason(problem, is_plaintext=True)


def test_truncation_is_recognized_as_each_python_reports_it() -> None:
    assert is_unexpected_eof(error(ssl.SSLEOFError))
    assert is_unexpected_eof(error(ssl.SSLError, "UNEXPECTED_EOF_WHILE_READING"))
    assert not is_unexpected_eof(error(ssl.SSLError, "NO_SHARED_CIPHER"))
