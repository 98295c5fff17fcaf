"""The advice for an untrusted certificate depends on where the trusted CAs came from."""

import ssl

import pytest

from tq.model import verify_codes
from tq.net.tls import translate_handshake_error

REMEDIES = {None: "--ca-file", "system": "system's CAs", "MIIB": "keys rotate"}


@pytest.mark.parametrize("url_ca", REMEDIES)
@pytest.mark.parametrize("code", [*verify_codes.NO_ISSUER, *verify_codes.UNTRUSTED])
def test_advice_covers_the_possible_causes(code: int, url_ca: str | None) -> None:
    error = ssl.SSLCertVerificationError()
    error.verify_code, error.verify_message = code, ""
    advice = str(translate_handshake_error(error, ("a", 1), b"", url_ca=url_ca))
    assert [remedy for remedy in REMEDIES.values() if remedy in advice] == [REMEDIES[url_ca]]
    assert ("intermediate" in advice) == (code in verify_codes.NO_ISSUER)
