"""The passlib ``CryptContext`` that hashes user-chosen passwords, and its ``bcrypt-sha256`` handler.

The handler produces the same hashes as passlib's ``bcrypt_sha256``. That handler is not used, because with bcrypt 5 it
raises an exception in passlib 1.7.4, and rejects valid hashes in libpass 1.9.3. Before a new scheme becomes the
default, every node of a cluster must be able to verify it.

Importing passlib takes about 100 ms, so ``passwords.py`` imports this module on first use.
"""

from __future__ import annotations

import hmac
import re
import warnings
from base64 import b64encode
from functools import cache
from typing import Any, Final, Self

# passlib 1.7.4 imports the deprecated `crypt` module. `catch_warnings` is not thread-safe, so this filter stays.
warnings.filterwarnings("ignore", "'crypt' is deprecated", DeprecationWarning, r"passlib\.")

import bcrypt  # noqa: E402
from passlib.context import CryptContext  # noqa: E402
from passlib.utils.handlers import GenericHandler, HasRounds, HasSalt  # noqa: E402

ROUNDS_MAX: Final = 14
"""The highest accepted cost. A client supplies the hash, and could otherwise make each check take days."""
SALT_CHARS: Final = 22
DIGEST_CHARS: Final = 31
_PREFIX: Final = "$bcrypt-sha256$v=2,t=2b,r="
_PATTERN: Final = re.compile(
    re.escape(_PREFIX) + r"(?P<rounds>[1-9][0-9]?)\$(?P<salt>[./0-9A-Za-z]{22})\$(?P<checksum>[./0-9A-Za-z]{31})"
)


class BcryptSha256(HasRounds, HasSalt, GenericHandler):  # type: ignore[misc]  # The stubs of the mixins conflict.
    """A passlib handler that applies bcrypt to an HMAC of the password, because bcrypt reads only 72 bytes."""

    salt: str
    name = "tq_bcrypt_sha256"
    ident = _PREFIX
    setting_kwds = ("salt", "rounds")
    checksum_size = DIGEST_CHARS
    min_salt_size = max_salt_size = SALT_CHARS
    min_rounds = 4
    max_rounds = ROUNDS_MAX
    rounds_cost = "log2"

    @classmethod
    def from_string(cls, hash: str | bytes, **_context: Any) -> Self:
        """Parse a stored hash. Raises ValueError if it is malformed or its cost is out of range."""
        match = _PATTERN.fullmatch(hash.decode("ascii") if isinstance(hash, bytes) else hash)
        if match is None:
            raise ValueError("malformed bcrypt-sha256 hash")
        return cls(rounds=int(match["rounds"]), salt=match["salt"], checksum=match["checksum"])

    def to_string(self) -> str:
        return f"{_PREFIX}{self.rounds}${self.salt}${self.checksum}"

    @classmethod
    def _generate_salt(cls) -> str:
        """Return a salt from bcrypt, which rejects most of passlib's own salts because of their padding bits."""
        return bcrypt.gensalt()[-SALT_CHARS:].decode("ascii")

    def _calc_checksum(self, secret: str | bytes) -> str:
        salt = self.salt.encode("ascii")
        prehash = b64encode(hmac.digest(salt, secret.encode() if isinstance(secret, str) else secret, "sha256"))
        return bcrypt.hashpw(prehash, b"$2b$%02d$%s" % (self.rounds, salt))[-DIGEST_CHARS:].decode("ascii")


@cache
def crypt_context(rounds: int) -> CryptContext:
    """Return a context that verifies every supported scheme, and creates hashes with a cost of ``2 ** rounds``."""
    return CryptContext(schemes=[BcryptSha256], tq_bcrypt_sha256__default_rounds=rounds)
