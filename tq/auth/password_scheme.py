"""The passlib ``CryptContext`` that hashes user-chosen passwords, and its ``bcrypt-sha256`` handler.

The handler produces the same hashes as passlib's ``bcrypt_sha256``. That handler is not used, because with bcrypt 5 it
raises an exception in passlib 1.7.4, and rejects valid hashes in libpass 1.9.3. Before a new scheme becomes the
default, every node of a cluster must be able to verify it.

Importing passlib takes about 100 ms, so ``passwords.py`` imports this module on first use.
"""

import re
import warnings
from functools import cache
from typing import Any, Final, Self

from tq.auth import bcrypt_sha256

# passlib 1.7.4 imports the deprecated `crypt` module. `catch_warnings` is not thread-safe, so this filter stays.
warnings.filterwarnings("ignore", "'crypt' is deprecated", DeprecationWarning, r"passlib\.")

from passlib.context import CryptContext  # noqa: E402
from passlib.utils.handlers import GenericHandler, HasRounds, HasSalt  # noqa: E402

ROUNDS_MAX: Final = 14
"""The highest accepted cost. A client supplies the hash, and could otherwise make each check take days."""
_PATTERN: Final = re.compile(
    re.escape(bcrypt_sha256.PREFIX)
    + r"(?P<rounds>[1-9][0-9]?)\$(?P<salt>[./0-9A-Za-z]{22})\$(?P<checksum>[./0-9A-Za-z]{31})"
)


class BcryptSha256(HasRounds, HasSalt, GenericHandler):  # type: ignore[misc]  # The stubs of the mixins conflict.
    """The passlib handler for the ``bcrypt-sha256`` format."""

    salt: str
    name = "tq_bcrypt_sha256"
    ident = bcrypt_sha256.PREFIX
    setting_kwds = ("salt", "rounds")
    checksum_size = bcrypt_sha256.CHECKSUM_CHARS
    min_salt_size = max_salt_size = bcrypt_sha256.SALT_CHARS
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
        return bcrypt_sha256.format_hash(str(self.checksum), self.salt, self.rounds)

    @classmethod
    def _generate_salt(cls) -> str:
        """Return a salt from bcrypt, which rejects most of passlib's own salts because of their padding bits."""
        return bcrypt_sha256.new_salt()

    def _calc_checksum(self, secret: str | bytes) -> str:
        encoded = secret.encode() if isinstance(secret, str) else secret
        return bcrypt_sha256.compute_checksum(encoded, self.salt, self.rounds)


@cache
def crypt_context(rounds: int) -> CryptContext:
    """Return a context that verifies every supported scheme, and creates hashes with a cost of ``2 ** rounds``."""
    return CryptContext(schemes=[BcryptSha256], tq_bcrypt_sha256__default_rounds=rounds)
