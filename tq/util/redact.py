"""Detection and masking of tq's secrets in names, addresses, errors and log lines.

An API key (``tq/auth/api_keys.py``) and a login (``tq/auth/logins.py``) both start with the key's ID. The ID stays
visible, because it is needed to revoke a leaked key. The rest is masked wherever user-supplied text is recorded. A long
prefix of a secret is masked too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Final

MASK: Final = "…"
SECRET_PREFIX_CHARS_MIN: Final = 24
"""The shortest prefix of a secret that is masked. A shorter one may be an ordinary name, and is useless to an attacker.
"""

_KEY: Final = re.compile(rf"(tq_([0-9A-Za-z]{{12}})_)[0-9A-Za-z]{{{SECRET_PREFIX_CHARS_MIN},}}")
_LOGIN: Final = re.compile(
    rf"(tql_[0-9a-f]{{12}}_([0-9A-Za-z]{{12}})_[0-9]{{1,15}}_)[0-9a-f]{{{SECRET_PREFIX_CHARS_MIN},}}"
)
_IN_ADDRESS: Final = re.compile(r"(tqs?://)[^\s/@,;'\"]+@")
_URL_PARAMETER: Final = re.compile(r"([?&][\w.%\[\]-]+=)[^\s&'\"]+")
_URL_CREDENTIALS: Final = re.compile(r"(://)[^\s/]+@")
_URL_PASSWORD: Final = re.compile(r"://[^:/]*:(.+)@", re.DOTALL)
_PASSWORD_PARAMETER: Final = re.compile(r"((?:password|pwd|secret)\s*=\s*)('[^']*'|[^&\s]+)", re.IGNORECASE)
_MASKED: Final = re.compile(rf"tq_([0-9A-Za-z]{{12}})_(?:{MASK}|\.\.\.)?")


def mask_secrets(text: str) -> str:
    """Return the text with API keys, login tokens and the credentials in broker URLs masked."""
    # All three start with "tq", so most texts need no search.
    if "tq" not in text:
        return text
    # In each pattern, group 1 is the public prefix before the secret, which is kept.
    text = _LOGIN.sub(rf"\1{MASK}", _KEY.sub(rf"\1{MASK}", text))
    return _IN_ADDRESS.sub(rf"\1{MASK}@", text)


def mask_urls(text: str) -> str:
    """Return the text with the credentials and all query values of URLs masked, because any of them can be a secret."""
    return _URL_CREDENTIALS.sub(rf"\1{MASK}@", _URL_PARAMETER.sub(rf"\1{MASK}", text))


def create_argument_mask(arguments: Iterable[str]) -> Callable[[str], str]:
    """Return a function that masks tq's secrets, and the passwords in a command's URLs and connection strings.

    A password is masked only next to its delimiter, because it may also be an ordinary word, such as "postgres".
    """
    patterns = []
    for argument in arguments:
        patterns += [rf"(?<!\w)(){_match_quoted(password)}(?=@)" for password in _URL_PASSWORD.findall(argument)]
        patterns += [f"({name}){_match_quoted(password)}" for name, password in _PASSWORD_PARAMETER.findall(argument)]
    compiled = [re.compile(pattern, re.IGNORECASE) for pattern in patterns]  # Some options are converted to lower case.

    def mask(text: str) -> str:
        for pattern in compiled:
            text = pattern.sub(rf"\1{MASK}", text)
        return mask_secrets(text)

    return mask


def _match_quoted(text: str) -> str:
    """Return a pattern for the text as it is, and as ``repr`` writes it in either kind of quotes."""
    forms = (repr(f'"{text}')[2:-1], repr(text)[1:-1], text)
    return f"(?:{'|'.join(map(re.escape, forms))})"


def find_key_id(text: str) -> str | None:
    """Return the ID of an API key whose secret or login token appears in the text, or None."""
    # Both kinds of secret start with "tq", which allows a quick test. In both patterns, group 2 is the key's ID.
    match = _KEY.search(text) or _LOGIN.search(text) if "tq" in text else None
    return None if match is None else match[2]


def parse_key_reference(text: str) -> str:
    """Return the key ID if the text is a complete or masked API key, and otherwise the text itself (a name or an ID).

    This lets a user revoke a leaked key by pasting the text that they found.
    """
    masked_match = _MASKED.fullmatch(text.strip())
    return find_key_id(text) or (text if masked_match is None else masked_match[1])
