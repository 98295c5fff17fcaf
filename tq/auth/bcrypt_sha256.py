"""The ``bcrypt-sha256`` hash format, which applies bcrypt to an HMAC of the password.

The HMAC makes the whole password count, because bcrypt reads only 72 bytes. This module does not import passlib, so
that tq-client can create hashes without it.
"""

import hmac
from base64 import b64encode
from typing import Final

import bcrypt

PREFIX: Final = "$bcrypt-sha256$v=2,t=2b,r="
SALT_CHARS: Final = 22
CHECKSUM_CHARS: Final = 31


def new_salt() -> str:
    """Return a random salt in bcrypt's encoding."""
    return bcrypt.gensalt()[-SALT_CHARS:].decode("ascii")


def compute_checksum(secret: bytes, salt: str, rounds: int) -> str:
    """Return the checksum of a password, at a cost of ``2 ** rounds``."""
    encoded_salt = salt.encode("ascii")
    prehash = b64encode(hmac.digest(encoded_salt, secret, "sha256"))
    return bcrypt.hashpw(prehash, b"$2b$%02d$%s" % (rounds, encoded_salt))[-CHECKSUM_CHARS:].decode("ascii")


def format_hash(checksum: str, salt: str, rounds: int) -> str:
    """Return the string that is stored for a password."""
    return f"{PREFIX}{rounds}${salt}${checksum}"


def create_hash(secret: bytes, rounds: int) -> str:
    """Hash a password with a new salt, and return the string to store."""
    salt = new_salt()
    return format_hash(compute_checksum(secret, salt, rounds), salt, rounds)
