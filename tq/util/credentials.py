"""Recognizes credentials in JSON data and in HTTP headers, and masks the headers.

Applications branch on the text of errors, so prose such as "authorization: declined" must stay as it is. A header is
masked only if it is quoted as in a dict, or if its name or value could not be prose. Likewise, the lowercase keys
"authorization" and "cookie" are common in ordinary data. They count only among headers, or with a header's syntax.
Outside headers, a message such as "This field is required." is not masked under any name.
"""

import re
from functools import lru_cache
from itertools import starmap
from typing import Any, Final

from tq.util.redact import mask_secrets

MASK: Final = "***"
_KEY_NAME: Final = (
    r"(?:api|auth|access|secret|subscription|application|functions|master)-key|(?:api|client)-secret"
    r"|(?:api|auth|access|private|security|session|server|vault|csrf|xsrf)-token|x-(?:token|apikey|csrftoken)"
)
_NAME: Final = rf"authorization|cookie|apikey|{_KEY_NAME}"
# WSGI servers pass the header X-Api-Key as HTTP_X_API_KEY.
_FULL_NAME: Final = rf"(?:[\w-]{{1,40}}-)?(?:{_NAME})|HTTP_\w{{0,40}}(?:{_NAME.replace('-', '_')})"
_QUOTED_NAME: Final = rf"""b?\\?['"](?:{_FULL_NAME})\\?['"]"""
_WORDS: Final = ("authorization", "cookie")
# A scheme, a cookie or parameter, a JSON Web Token, or a value that is longer than common IDs.
_HEADER_VALUE: Final = r"(?:bearer|basic|token) |[\w-]+ [\w.~+/:|-]{16}|(?:[\w-]+ )?[\w.+/-]+=|eyJ|[\w.~+/:|-]{40}"
_WORD: Final = r"(?:[A-Za-z][a-z]{0,14}(?:'[a-z]{1,2})?|[A-Z]{2,4}|\d{1,4})"
# A message about a field. A generated credential has no spaces, apart from the one after its scheme.
_MESSAGE: Final = rf"(?-i:{_WORD}(?:[,.]? {_WORD}){{1,40}}|[Rr]equired|[Ii]nvalid|[Mm]issing|[Ee]xpired)[.!]?"
_STATUS: Final = r"(?-i:[a-z]{2,12})"
_QUOTED_WORD: Final = rf"""\\?['"](?-i:{"|".join(_WORDS)})\\?['"]"""
_VALUE_START: Final = rf"""\\?['"](?!{_HEADER_VALUE})"""
_PAIR_START: Final = r"(?:[\[(]|[\])], ?)[\[(]"
_DATA_ENTRY: Final = "|".join(
    [
        rf"{_QUOTED_WORD}: ?\[?{_VALUE_START}",
        rf"""(?:{_QUOTED_NAME}: ?\[?|{_PAIR_START}{_QUOTED_NAME}, ?){_VALUE_START}{_MESSAGE}\\?['"]""",
        rf"""{_PAIR_START}{_QUOTED_WORD}, ?{_VALUE_START}{_STATUS}\\?['"]""",
    ]
)
# An entry of a dict or of a list of pairs, possibly inside another quoted string.
_ENTRY: Final = rf"""((?:{_QUOTED_NAME}: ?\[?|{_PAIR_START}{_QUOTED_NAME}, ?)b?(\\?['"]))(?:(?!\2)\\?.)+"""
# A word of a sentence, as in "api-key: authentication failed". Generated keys have digits, mix cases or are longer.
_PROSE_WORD: Final = r"(?-i:[A-Za-z][a-z]{1,17})[.:]*(?![\w.~+/=:|-])"
_KEY_VALUE: Final = rf"(?!{_PROSE_WORD})[\w.~+/=:|-]{{12,}}"
_LINES: Final = (
    # A header line, as in a `curl` command.
    r"(authorization: ?)(?:(?:bearer|basic|token) [\w.~+/=:|-]{8,}|(?:[\w-]{1,20} )?[\w.~+/=:|-]{32,})",
    r"(authorization: ?)(?:digest|oauth|aws4-hmac-sha256) \w+=[^\r\n'\\]+",
    r"""(cookie: ?)[\w.-]+=(?:[^\r\n'"\\]|(?<==)"[^"\r\n]*")*""",
    rf"((?:{_KEY_NAME}|apikey): ?){_KEY_VALUE}",
)
_NAME_ENDINGS: Final = ("authorization", "cookie", "apikey", "-key", "-token", "-secret", "csrftoken")


def is_credential_header(name: object) -> bool:
    if isinstance(name, bytes):
        name = name.decode("latin-1")
    return isinstance(name, str) and re.fullmatch(_FULL_NAME, name, re.IGNORECASE) is not None


def is_ordinary_data(name: object, value: object, *, is_pair: bool = False) -> bool:
    """Return whether an entry that is not among headers only shares its name with a credential header.

    HTTP libraries list headers as pairs with lowercase names, so the rule for a pair is stricter than for a dict entry.
    """
    if not isinstance(name, str) or not isinstance(value, str) or re.match(_HEADER_VALUE, value, re.IGNORECASE):
        return False
    is_word = name in _WORDS and (not is_pair or re.fullmatch(_STATUS, value) is not None)
    return is_word or re.fullmatch(_MESSAGE, value) is not None


def mask_headers(text: str, *, is_headers: bool = False) -> str:
    """Return the text with the values of its credential headers masked."""
    if _may_have_header(lowered := text.lower()):
        entry = _ENTRY if is_headers or "headers" in lowered else f"(?!{_DATA_ENTRY}){_ENTRY}"
        for pattern in (entry, *_LINES):
            text = re.sub(pattern, rf"\1{MASK}", text, flags=re.IGNORECASE)
    return text


def _may_have_header(lowered: str) -> bool:
    """Rule out most texts, such as a program's long output, much faster than the patterns can."""
    if "'http_" in lowered or '"http_' in lowered:
        return True
    return any(ending + mark in lowered for ending in _NAME_ENDINGS if ending in lowered for mark in ":'\"\\")


_WORD_BOUNDARY: Final = re.compile(r"_|(?<=[a-z])(?=[A-Z])")
_PASSWORD_WORDS: Final = ("password", "passwd", "pwd", "passphrase", "secret", "credential", "auth")
_AMBIGUOUS_WORDS: Final = ("key", "token")  # As in `sort_key` and `stop_token`.
_URL_PASSWORD: Final = re.compile(r"://[^\s:/@]*:[^\s/@]+@")
_PARAMETER: Final = re.compile(r"(?<![\w-])([\w-]{1,40})=([^\s&;]+)")  # As in a URL or a connection string.


def has_credential(name: str, value: Any) -> bool:
    """Return whether a value or any part of it looks like a credential, by its name or by its content."""
    pending = [(name, value)]
    for name, value in pending:
        if isinstance(value, dict):
            pending += value.items()
        elif isinstance(value, list):
            pending += [(name, item) for item in value]
            if len(value) == 2 and is_credential_header(value[0]):
                pending.append((value[0], value[1]))
        elif isinstance(value, str) and value:
            named = [(name, value), *_PARAMETER.findall(value)]
            if _contains_credential(value) or any(starmap(_is_named_credential, named)):
                return True
    return False


def _is_named_credential(name: str, text: str) -> bool:
    pattern = _find_value_pattern(name)
    return pattern is not None and re.match(pattern, text, re.IGNORECASE) is not None


@lru_cache(maxsize=1_024)
def _find_value_pattern(name: str) -> str | None:
    """Return how a value with this name starts if it is a credential, or None if the name is harmless."""
    header = _WORD_BOUNDARY.sub("-", name).lower()
    last_word = header.rpartition("-")[2].removesuffix("s")
    if last_word in _PASSWORD_WORDS or is_credential_header(f"x-{header}"):
        return ""
    return _KEY_VALUE if last_word in _AMBIGUOUS_WORDS else None


def _contains_credential(text: str) -> bool:
    return mask_secrets(mask_headers(text)) != text or _URL_PASSWORD.search(text) is not None
