"""Recognizes and masks the HTTP headers that carry credentials.

Applications branch on the text of errors, so prose such as "authorization: declined" must stay as it is. A header is
masked only if it is quoted as in a dict, or if its name or value could not be prose.
"""

from __future__ import annotations

import re
from typing import Final

MASK: Final = "***"
_KEY_NAME: Final = (
    r"(?:api|auth|access|secret|subscription|application|functions|master)-key|(?:api|client)-secret"
    r"|(?:api|auth|access|private|security|session|server|vault|csrf|xsrf)-token|x-(?:token|apikey|csrftoken)"
)
_NAME: Final = rf"authorization|cookie|apikey|{_KEY_NAME}"
# WSGI servers pass the header X-Api-Key as HTTP_X_API_KEY.
_FULL_NAME: Final = rf"(?:[\w-]{{1,40}}-)?(?:{_NAME})|HTTP_\w{{0,40}}(?:{_NAME.replace('-', '_')})"
_QUOTED_NAME: Final = rf"""b?\\?['"](?:{_FULL_NAME})\\?['"]"""
_PATTERNS: Final = (
    # An entry of a dict or of a list of pairs, possibly inside another quoted string.
    rf"""((?:{_QUOTED_NAME}: ?\[?|(?:[\[(]|[\])], ?)[\[(]{_QUOTED_NAME}, ?)b?(\\?['"]))(?:(?!\2)\\?.)+""",
    # A header line, as in a `curl` command.
    r"(authorization: ?)(?:(?:bearer|basic|token) [\w.~+/=:|-]{8,}|(?:[\w-]{1,20} )?[\w.~+/=:|-]{32,})",
    r"(authorization: ?)(?:digest|oauth|aws4-hmac-sha256) \w+=[^\r\n'\\]+",
    r"""(cookie: ?)[\w.-]+=(?:[^\r\n'"\\]|(?<==)"[^"\r\n]*")*""",
    rf"((?:{_KEY_NAME}|apikey): ?)[\w.~+/=:|-]{{12,}}",
)
_NAME_ENDINGS: Final = ("authorization", "cookie", "apikey", "-key", "-token", "-secret", "csrftoken")


def is_credential_header(name: object) -> bool:
    if isinstance(name, bytes):
        name = name.decode("latin-1")
    return isinstance(name, str) and re.fullmatch(_FULL_NAME, name, re.IGNORECASE) is not None


def mask_headers(text: str) -> str:
    """Return the text with the values of its credential headers masked."""
    if _may_have_header(text.lower()):
        for pattern in _PATTERNS:
            text = re.sub(pattern, rf"\1{MASK}", text, flags=re.IGNORECASE)
    return text


def _may_have_header(lowered: str) -> bool:
    """Rule out most texts, such as a program's long output, much faster than the patterns can."""
    if "'http_" in lowered or '"http_' in lowered:
        return True
    return any(ending + mark in lowered for ending in _NAME_ENDINGS if ending in lowered for mark in ":'\"\\")
