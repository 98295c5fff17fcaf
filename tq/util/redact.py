"""Secrets of tq in a place where none belongs: a name, an address, an error, a line of a log.

A key says whose it is (``tq/auth/api_keys.py``), and so does a login (``tq/auth/logins.py``). That part may stay: it is
what a leaked one is revoked by. The rest is masked wherever text of users is written down. A beginning of a secret
counts as one; what is left of it is more than anybody can guess.
"""

from __future__ import annotations

import re
from typing import Final

MASK: Final = "…"
SECRET_PREFIX_CHARS_MIN: Final = 24
"""Of a secret: with fewer it may be a name, and too much is missing to be of use."""

_KEY: Final = re.compile(rf"(tq_([0-9A-Za-z]{{12}})_)[0-9A-Za-z]{{{SECRET_PREFIX_CHARS_MIN},}}")
_LOGIN: Final = re.compile(
    rf"(tql_[0-9a-f]{{12}}_([0-9A-Za-z]{{12}})_[0-9]{{1,15}}_)[0-9a-f]{{{SECRET_PREFIX_CHARS_MIN},}}"
)
_IN_ADDRESS: Final = re.compile(r"(tqs?://)[^\s/@,;'\"]+@")
_MASKED: Final = re.compile(rf"tq_([0-9A-Za-z]{{12}})_(?:{MASK}|\.\.\.)?")


def mask_secrets(text: str) -> str:
    """Without the secrets in it."""
    if "tq" not in text:
        return text
    text = _LOGIN.sub(rf"\1{MASK}", _KEY.sub(rf"\1{MASK}", text))
    return _IN_ADDRESS.sub(rf"\1{MASK}@", text)


def find_key_id(text: str) -> str | None:
    """The id of a key whose secret, or a login of it, stands in the text."""
    found = _KEY.search(text) or _LOGIN.search(text) if "tq" in text else None
    return None if found is None else found[2]


def parse_key_reference(text: str) -> str:
    """Which key somebody means: whoever has found a leaked one has its text, whole or masked. Else what he has written:
    a name or an id."""
    whole = _MASKED.fullmatch(text.strip())
    return find_key_id(text) or (text if whole is None else whole[1])
