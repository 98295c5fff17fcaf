"""OpenSSL's codes for a certificate that fails verification (``X509_V_ERR_*``), which Python does not define."""

from typing import Final

NOT_YET_VALID: Final = 9
EXPIRED: Final = 10
WRONG_PURPOSE: Final = 26
NO_ISSUER: Final = (2, 20, 21)
"""UNABLE_TO_GET_ISSUER_CERT, UNABLE_TO_GET_ISSUER_CERT_LOCALLY and UNABLE_TO_VERIFY_LEAF_SIGNATURE."""
UNTRUSTED: Final = (7, 18, 19)
"""CERT_SIGNATURE_FAILURE, DEPTH_ZERO_SELF_SIGNED_CERT and SELF_SIGNED_CERT_IN_CHAIN."""
WRONG_HOST: Final = (62, 64)
"""HOSTNAME_MISMATCH and IP_ADDRESS_MISMATCH."""
