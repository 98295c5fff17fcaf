"""API keys with a user-chosen password, which have the form ``NAME:SECRET``. ``api_keys.py`` has the generated keys.

Passwords can be guessed, so they are hashed with bcrypt. That takes about half a second, and must never run on an event
loop.
"""

from __future__ import annotations

import hmac
import re
from base64 import b64encode
from typing import Final

import attrs

from tq.errors import InvalidRequest

ROUNDS: Final = 12
ROUNDS_MAX: Final = 14
SECRET_CHARS_MIN: Final = 12
SECRET_CHARS_MAX: Final = 1_000
SALT_CHARS: Final = 22
DIGEST_CHARS: Final = 31
_PATTERN: Final = re.compile(
    rb"\$bcrypt-sha256\$v=2,t=2b,r=(?P<rounds>\d{1,2})\$(?P<salt>[./0-9A-Za-z]{22})\$[./0-9A-Za-z]{31}"
)
"""The hash format of passlib's ``bcrypt_sha256``."""


@attrs.frozen
class PasswordKey:
    """The name of an API key and its password."""

    name: str
    secret: str = attrs.field(repr=False)


def parse(text: str) -> PasswordKey | None:
    """Split ``NAME:SECRET``. Return None if the text does not have that form."""
    name, colon, secret = text.partition(":")
    return PasswordKey(name, secret) if name and colon and 0 < len(secret) <= SECRET_CHARS_MAX else None


def hash_password(secret: str) -> bytes:
    """Hash a password with a new salt. Raises InvalidRequest if it is too short or too long."""
    from bcrypt import gensalt

    if not SECRET_CHARS_MIN <= len(secret) <= SECRET_CHARS_MAX:
        bound = f"{SECRET_CHARS_MIN} to {SECRET_CHARS_MAX} characters"
        raise InvalidRequest(f"a password must have {bound}", detail={"field": "secret"})
    return _hash(secret, ROUNDS, gensalt(ROUNDS)[-SALT_CHARS:])


def verify(secret: str, hash_: bytes) -> bool:
    """Return whether the password matches the hash.

    A malformed hash never matches, and neither does one that would take minutes to check. The client that registered
    the key may have crafted the hash.
    """
    match = _PATTERN.fullmatch(hash_)
    if match is None or int(match["rounds"]) > ROUNDS_MAX:
        return False
    try:
        return hmac.compare_digest(_hash(secret, int(match["rounds"]), match["salt"]), hash_)
    except ValueError:
        return False


def _hash(secret: str, rounds: int, salt: bytes) -> bytes:
    """Compute the hash. bcrypt uses only the first 72 bytes of its input, so the password is digested first."""
    from bcrypt import hashpw  # tq-client does not install bcrypt, and needs it only to create such keys.

    prehash = b64encode(hmac.digest(salt, secret.encode(), "sha256"))
    digest = hashpw(prehash, b"$2b$%02d$%s" % (rounds, salt))[-DIGEST_CHARS:]
    return b"$bcrypt-sha256$v=2,t=2b,r=%d$%s$%s" % (rounds, salt, digest)
