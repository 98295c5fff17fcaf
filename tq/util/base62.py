"""The digits and the checksum of a generated API key."""

import string
from binascii import crc32
from typing import Final

DIGITS: Final = string.digits + string.ascii_uppercase + string.ascii_lowercase
BASE: Final = len(DIGITS)
CHECKSUM_CHARS: Final = 6

assert BASE**CHECKSUM_CHARS >= 1 << 32


def encode(number: int, chars: int) -> str:
    digits = []
    for _ in range(chars):
        number, digit = divmod(number, BASE)
        digits.append(DIGITS[digit])
    return "".join(reversed(digits))


def append_checksum(body: str) -> str:
    return body + encode(crc32(body.encode()), CHECKSUM_CHARS)


def has_valid_checksum(text: str) -> bool:
    return append_checksum(text[:-CHECKSUM_CHARS]) == text
