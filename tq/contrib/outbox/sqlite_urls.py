"""Finds the file of an SQLite URL, which may have SQLAlchemy's parameters and escapes, without importing SQLAlchemy."""

import os
import re
from typing import Final
from urllib.parse import parse_qsl, unquote

from tq.errors import ConfigError
from tq.util.warn_once import OnceLogger

_TRUE: Final = frozenset({"true", "yes", "on", "y", "t", "1"})
_RIVAL_FILES: Final = OnceLogger()


def find_sqlite_path(location: str) -> str:
    """Return the path that the text after ``sqlite:///`` refers to. Raises ConfigError if no relay can use it.

    A file whose name is that very text comes first, because a name can contain "?" and "%". SQLAlchemy decodes percent
    signs only from version 2.1 on, so an existing file decides that too.
    """
    name, *query = re.split(r"\?(?=\w+=|$)", location, maxsplit=1)
    parameters = dict(parse_qsl("".join(query)))
    is_uri = parameters.get("uri", "").lower() in _TRUE and unquote(name).startswith("file:")
    readings = [unquote(name, errors="surrogateescape"), name]
    if is_uri:
        readings = [unquote(re.sub(r"^file:(//(localhost)?(?=/))?", "", readings[0]), errors="surrogateescape")]
    existing = [path for path in dict.fromkeys([location, *readings]) if os.path.isfile(path)]
    if len(existing) > 1:
        _RIVAL_FILES.warn(
            location,
            "tq: the outbox uses the file %r, although its URL can also mean %r. If your application writes to the "
            "second file, move the first one away.",
            *existing[:2],
        )
    if location not in existing:
        _check_usable(readings[0], parameters if is_uri else {})
    creatable = [path for path in [*readings, location] if os.path.isdir(os.path.dirname(path) or ".")]
    return (existing or creatable or readings)[0]


def _check_usable(path: str, uri_parameters: dict[str, str]) -> None:
    if path in ("", ":memory:") or uri_parameters.get("mode") == "memory":
        raise ConfigError(
            "unsupported database address: the relay cannot reach an SQLite database in memory. Use sqlite:///FILE"
        )
    # A relay that locks the file in another way than the application does would corrupt it.
    unsupported = {
        "mode": uri_parameters.get("mode") == "ro",
        "vfs": "vfs" in uri_parameters,
        **{name: uri_parameters.get(name, "").lower() in _TRUE for name in ("immutable", "nolock")},
    }
    for name, is_set in unsupported.items():
        if is_set:
            raise ConfigError(
                f"unsupported database address: the relay must write to the SQLite file with its standard locks, which "
                f"the parameter `{name}` prevents. Remove it from the URLs of both the relay and the application"
            )
