"""Recognizes a credential in named JSON data, such as an argument, by the rules for headers and for tq's own keys."""

import re
from itertools import starmap
from typing import Any, Final

from tq.util.credential_headers import is_credential_header, mask_headers
from tq.util.redact import mask_secrets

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
    header = _WORD_BOUNDARY.sub("-", name).lower()
    last_word = header.rpartition("-")[2].removesuffix("s")
    if last_word in _PASSWORD_WORDS or is_credential_header(f"x-{header}"):
        return True
    return last_word in _AMBIGUOUS_WORDS and _contains_credential(f"api-key: {text}")


def _contains_credential(text: str) -> bool:
    return mask_secrets(mask_headers(text)) != text or _URL_PASSWORD.search(text) is not None
