"""How a client's key is written, and known again. What it may do stands in the
cluster's state (``tq/statemachine/access/keyring.py``).

A key is ``tq_`` and 12 characters of an id, ``_`` and 43 of a secret, and 6 of a checksum of all before
it. So a damaged one is told before anything is sent, and scanners find one that has leaked. Its
characters are digits to the base of 62.

Whoever asks for a key makes it: the cluster is given its hash. The secret has 256
bits, so one round of SHA-256 is enough.
"""

from __future__ import annotations

import hmac
import re
import string
from binascii import crc32
from hashlib import sha256
from typing import Any, Final

import attrs

from tq.errors import InvalidRequest
from tq.system import Random

PREFIX: Final = "tq_"
ID_CHARS: Final = 12
SECRET_CHARS: Final = 43
CHECKSUM_CHARS: Final = 6
FILE_KEYS_MAX: Final = 2

_DIGITS: Final = string.digits + string.ascii_uppercase + string.ascii_lowercase
_BASE: Final = len(_DIGITS)
_PATTERN: Final = re.compile(rf"{PREFIX}([0-9A-Za-z]{{{ID_CHARS}}})_[0-9A-Za-z]{{{SECRET_CHARS + CHECKSUM_CHARS}}}")

assert _BASE**SECRET_CHARS >= 1 << 256
assert _BASE**CHECKSUM_CHARS >= 1 << 32


@attrs.frozen
class ApiKey:
    """``text`` is all of it: whoever has that has the key. It is in no ``repr``."""

    id: str
    text: str = attrs.field(repr=False)

    @property
    def hash(self) -> bytes:
        """What the cluster keeps of it."""
        return sha256(self.text.encode()).digest()

    def matches_hash(self, hash: bytes) -> bool:
        """In the same time, however much of it is right."""
        return hmac.compare_digest(self.hash, hash)


def new(random: Random, id: str | None = None) -> ApiKey:
    """A new secret; for a key that is there already, if it is named."""
    id = id or _encode_base62(random.below(_BASE**ID_CHARS), ID_CHARS)
    body = f"{PREFIX}{id}_{_encode_base62(int.from_bytes(random.bytes(32)), SECRET_CHARS)}"
    return ApiKey(id, body + _checksum(body))


def parse_bearer(authorization: bytes) -> str | None:
    """Return the credential in the value of an ``Authorization`` header, or None if its scheme is not Bearer.

    HTTP does not define the encoding. curl sends UTF-8, and Python's ``http.client`` sends Latin-1.
    """
    scheme, _, credential = authorization.partition(b" ")
    if scheme.lower() != b"bearer":
        return None
    try:
        return credential.strip().decode()
    except UnicodeDecodeError:
        return credential.strip().decode("latin-1")


def parse(text: Any) -> ApiKey:
    """White space and quotes around it are no part of it. Raises InvalidRequest, which
    says nothing of what stands there."""
    text = text.strip().strip("\"'").strip() if isinstance(text, str) else ""
    found = _PATTERN.fullmatch(text)
    if found is None:
        raise _invalid_key(
            f"is malformed. A key consists of `{PREFIX}`, {ID_CHARS} characters, `_` and "
            f"{SECRET_CHARS + CHECKSUM_CHARS} more characters"
        )
    if _checksum(text[:-CHECKSUM_CHARS]) != text[-CHECKSUM_CHARS:]:
        raise _invalid_key("has a wrong or missing character. Copy it again")
    return ApiKey(found[1], text)


def parse_file(text: str) -> tuple[ApiKey, ...]:
    """What a file of keys holds: one, or two while it is changed. The first is shown,
    both are accepted. Raises InvalidRequest."""
    lines = [line for line in text.splitlines() if line.strip()]
    if not 1 <= len(lines) <= FILE_KEYS_MAX:
        raise _invalid_key(f"file has {len(lines)} lines. It must contain one key, or two keys on separate lines")
    return tuple(map(parse, lines))


def _encode_base62(number: int, chars: int) -> str:
    digits = []
    for _ in range(chars):
        number, digit = divmod(number, _BASE)
        digits.append(_DIGITS[digit])
    return "".join(reversed(digits))


def _checksum(body: str) -> str:
    return _encode_base62(crc32(body.encode()), CHECKSUM_CHARS)


def _invalid_key(what: str) -> InvalidRequest:
    return InvalidRequest(f"the API key {what}", detail={"field": "api_key"})
