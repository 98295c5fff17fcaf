"""Keeps database passwords out of messages.

A password with an unescaped delimiter is parsed as part of the host, port or database name, and drivers quote those in
their errors. Masking the parsed password is therefore not enough: such addresses are rejected without being quoted.
"""

import re
from collections.abc import Iterable, Mapping
from itertools import takewhile
from typing import Any, Final

from tq.contrib.outbox.postgresql_urls import to_libpq_url

MASK: Final = "..."
SECRET_PARAMETERS: Final = ("password", "sslpassword", "oauth_client_secret")

# As in libpq, the user and password end at the first "@" that precedes any "/".
_URL: Final = re.compile(r"[^:]*://(?:(?P<user>[^:@/]*)(?P<password>:[^@/]*)?@)?(?P<location>[^?]*)")
# This also matches if no "@" follows, because a search that failed would start again at each "://" of a long word.
_URL_IN_TEXT: Final = re.compile(r"(://[^\s:/]*:)(\S+(?=@))?\S*")
_PARAMETER_IN_TEXT: Final = re.compile(r"(password\s*=\s*)\S+", re.IGNORECASE)
_PARAMETER: Final = re.compile(r"(password|pwd)\s*=", re.IGNORECASE)


def redact_url(url: str) -> str:
    """Return a valid database address without its password and, except for SQLite, without its parameters."""
    if url.lower().startswith("sqlite"):
        return redact(url, ())
    parts = _URL.match(to_libpq_url(url))
    if parts is None:
        return MASK
    user = "" if parts["user"] is None else parts["user"] + (f":{MASK}@" if parts["password"] else "@")
    return url.partition("://")[0] + "://" + user + parts["location"]


def quote_safely(value: object) -> str:
    """Quote an invalid argument, unless it might be a database address that was passed in the wrong place."""
    if isinstance(value, str):
        return repr(value) if re.fullmatch(r"[\w .,+-]{0,40}", value) else "(hidden, because it may contain a password)"
    return repr(value) if value is None or isinstance(value, int | float) else f"(of type {type(value).__name__})"


def is_misparsed(parameters: Mapping[str, str]) -> bool:
    """Return whether libpq has probably parsed part of a password as another connection parameter.

    That happens if the password contains an unescaped delimiter. The signs are a host name with such a delimiter, a
    port that is not a number, or "password=" inside another parameter's value.
    """
    # A host that starts with "/" or "@" is a Unix socket, whose name may contain any character.
    hosts = [host for host in parameters.get("host", "").split(",") if not host.startswith(("/", "@"))]
    return (
        any(re.search(r"[@&=;\s]", host) for host in hosts)
        or not re.fullmatch(r"[0-9,\s]*", parameters.get("port", ""))
        or any(_PARAMETER.search(value) for name, value in parameters.items() if name not in SECRET_PARAMETERS)
    )


def is_ambiguous(url: str) -> bool:
    """Return whether it is unclear where the URL's password ends, because the host or database part contains an "@".

    For example, the password in ``postgresql://user:ab@cd@host/name`` may be ``ab`` or ``ab@cd``.
    """
    parts = _URL.match(url)
    return parts is not None and "@" in parts["location"]


def list_quotable_parameters(url: str) -> list[str]:
    """Return the names of the URL's parameters, except those that may be the continuation of a password."""
    query = url.partition("?")[2]
    names = [] if "@" in query else [item.partition("=")[0] for item in query.split("&") if "=" in item]
    return list(takewhile(lambda name: name.isidentifier() and not re.search("pass|pwd|secret", name.lower()), names))


def list_secrets(parameters: Mapping[str, Any]) -> list[str]:
    """Return the passwords and other secrets among a database's connection parameters."""
    return [str(parameters[name]) for name in SECRET_PARAMETERS if parameters.get(name)]


def redact(text: str, secrets: Iterable[str]) -> str:
    """Mask the given secrets, and everything that has the form of a password in an address."""
    # Mask longer secrets first, in case one secret contains another.
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        # A short password also occurs inside ordinary words, where masking it would reveal it.
        pattern = re.escape(secret) if len(secret) >= 8 else rf"(?<!\w){re.escape(secret)}(?!\w)"
        text = re.sub(pattern, MASK, text)
    return _PARAMETER_IN_TEXT.sub(rf"\1{MASK}", _URL_IN_TEXT.sub(_mask_password, text))


def _mask_password(url: re.Match[str]) -> str:
    return url[0] if url[2] is None else url[1] + MASK + url.string[url.end(2) : url.end()]
