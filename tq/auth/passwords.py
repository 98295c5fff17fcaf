"""Secrets that a person has chosen, which others can guess: hashed slowly, by bcrypt. It takes about
half a second, so never do it on a loop.

A key of this kind is ``NAME:SECRET``, and the name is the key's (``tq.auth.api_keys`` has those that are made).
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
"""That of passlib's ``bcrypt_sha256``."""


@attrs.frozen
class PasswordKey:
    name: str
    secret: str = attrs.field(repr=False)


def parse(text: str) -> PasswordKey | None:
    """None: that is no such key."""
    name, colon, secret = text.partition(":")
    return PasswordKey(name, secret) if name and colon and 0 < len(secret) <= SECRET_CHARS_MAX else None


def hash_password(secret: str) -> bytes:
    """Raises InvalidRequest: it is too short."""
    from bcrypt import gensalt

    if not SECRET_CHARS_MIN <= len(secret) <= SECRET_CHARS_MAX:
        bound = f"{SECRET_CHARS_MIN} to {SECRET_CHARS_MAX} characters"
        raise InvalidRequest(f"a password must have {bound}", detail={"field": "secret"})
    return _hash(secret, ROUNDS, gensalt(ROUNDS)[-SALT_CHARS:])


def verify(secret: str, hash_: bytes) -> bool:
    """Nothing is, for a hash that is none, or that would take minutes: whoever
    registered it may have made it himself."""
    form = _PATTERN.fullmatch(hash_)
    if form is None or int(form["rounds"]) > ROUNDS_MAX:
        return False
    try:
        return hmac.compare_digest(_hash(secret, int(form["rounds"]), form["salt"]), hash_)
    except ValueError:
        return False


def _hash(secret: str, rounds: int, salt: bytes) -> bytes:
    """bcrypt looks at 72 bytes alone, so it gets a digest of the secret."""
    from bcrypt import hashpw  # only brokers, and who makes such keys, have it

    short = b64encode(hmac.digest(salt, secret.encode(), "sha256"))
    digest = hashpw(short, b"$2b$%02d$%s" % (rounds, salt))[-DIGEST_CHARS:]
    return b"$bcrypt-sha256$v=2,t=2b,r=%d$%s$%s" % (rounds, salt, digest)
