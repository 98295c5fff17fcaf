"""Translates the PostgreSQL URLs of SQLAlchemy into those of libpq, without importing SQLAlchemy.

Most URLs mean the same to both. Where they differ, a URL with which libpq can connect keeps libpq's meaning. For
example, a "+" in a parameter is literal, although SQLAlchemy reads it as a space.
"""

import os
import re
from typing import Final
from urllib.parse import quote, unquote, unquote_plus

URL: Final = re.compile(r"\s*postgres(?:ql)?(?P<driver>\+\w+)?://(?P<rest>[^\0]*)", re.IGNORECASE)

_LIBPQ_PARTS: Final = re.compile(r"(?:([^:@/]*)(?::([^@/]*))?@)?([^/?]*)(/[^?]*)?(?:\?(.*))?", re.DOTALL)
_SQLALCHEMY_PARTS: Final = re.compile(r"([^:/?]*)(?::([^@]*))?@([^/?]*)(/[^?]*)?(?:\?(.*))?", re.DOTALL)
_HOST: Final = re.compile(r"(\[[^\]]*\]|[^:@]*)(?::([0-9 ]*))?")
_HOST_WITH_PORT: Final = re.compile(r"([\w.-]*|\[[^\]]*\]):([0-9]*)")
_LISTED_HOST: Final = re.compile(r"([^:]*|\[[^\]]*\]):([0-9]*)")  # In a list, a socket directory can have a port too.
_SOCKET_FILE: Final = re.compile(r"(.*)/\.s\.PGSQL\.([0-9]+)")
# The server rejects a "+" directly after a flag, and no value is meant to continue with "+-c".
_PLUS_AS_SPACE: Final = re.compile(r"^\+|(?:^|%20)-[A-Za-z]\+|\+-[-A-Za-z]")
_PATHS: Final = frozenset({"host", "passfile", "sslcert", "sslcrl", "sslcrldir", "sslkey", "sslrootcert"})
_DRIVER_TUNING: Final = frozenset(
    {
        "async_fallback",
        "command_timeout",
        "max_cacheable_statement_size",
        "max_cached_statement_lifetime",
        "prepare_threshold",
        "prepared_statement_cache_size",
        "statement_cache_size",
        "tcp_keepalive",
        "timeout",
    }
)
"""Parameters of the application's driver. The relay has its own timeouts, and prepares no statements."""


def to_libpq_url(url: str) -> str:
    """Return a PostgreSQL URL in libpq's syntax. Any other text, and any mistake in the URL, is kept."""
    if (match := URL.fullmatch(url)) is None:
        return url
    user, password, hosts, path, query = _split(match["rest"])
    has_driver = match["driver"] is not None
    if password and has_driver:
        password = password.replace(" ", "%20")
    secret = "" if password is None else f":{_escape(password, '/')}"
    login = "" if user is None else f"{_escape(user, '@')}{secret}@"
    parameters = _translate_query(query or "", has_driver=has_driver)
    return f"postgresql://{login}{hosts}{_escape(path or '')}" + (f"?{parameters}" if parameters else "")


def _split(rest: str) -> tuple[str | None, ...]:
    """Return the user, password, hosts, path and query. SQLAlchemy allows "@" in a user and "/" in a password."""
    libpq, sqlalchemy = _LIBPQ_PARTS.fullmatch(rest), _SQLALCHEMY_PARTS.fullmatch(rest)
    assert libpq is not None, "the pattern matches any text"
    has_later_host = re.search("@.*/", libpq[4] or "") or re.match("[^=]*@", libpq[5] or "")
    is_plausible = all(map(_HOST.fullmatch, libpq[3].split(","))) and not has_later_host
    # If the "@" belongs to a parameter, the rest of that value, which may be a password, would become the host.
    if is_plausible or sqlalchemy is None or re.search(r"\?\w+=", sqlalchemy[2] or ""):
        return libpq.groups()
    return sqlalchemy.groups()


def _escape(part: str, delimiter: str = "") -> str:
    """Percent-encode the characters that only SQLAlchemy takes literally. libpq itself handles surrounding spaces."""
    part = re.sub(r"%(?![0-9A-Fa-f]{2})", "%25", part)
    part = re.sub(r"(?<=[^ ]) +(?=[^ ])", lambda spaces: "%20" * len(spaces[0]), part)
    return part.replace(delimiter, f"%{ord(delimiter):02X}") if delimiter else part


def _translate_query(query: str, *, has_driver: bool) -> str:
    items = [item.partition("=") for item in query.split("&") if item]
    hosts = [unquote(value) for name, _, value in items if name == "host"]
    # Of a repeated `host`, libpq uses only the last.
    lists_hosts = any(map(_HOST_WITH_PORT.fullmatch, hosts)) or (has_driver and len(hosts) > 1)
    translated = [
        _translate(name, _escape(value, "=")) if equals else name
        for name, equals, value in items
        if name not in _DRIVER_TUNING and not (lists_hosts and name == "host")
    ]
    if lists_hosts:
        pairs = [match.groups() if (match := _LISTED_HOST.fullmatch(host)) else (host, "") for host in hosts]
        translated.append("host=" + ",".join(quote(host.strip("[]")) for host, _ in pairs))
        if any(port for _, port in pairs):
            translated.append("port=" + ",".join(port for _, port in pairs))
    return "&".join(translated)


def _translate(name: str, value: str) -> str:
    if name == "ssl" and re.match("disable|allow|prefer|require|verify", value):  # libpq accepts only `ssl=true`.
        return f"sslmode={value.replace('_', '-')}"
    if name == "database":
        return f"dbname={value}"
    if name == "unix_sock" and (socket := _SOCKET_FILE.fullmatch(unquote(value))):
        return f"host={quote(socket[1])}&port={socket[2]}"
    is_spaced_path = name in _PATHS and not os.path.exists(unquote(value)) and os.path.exists(unquote_plus(value))
    if is_spaced_path or (name == "options" and _PLUS_AS_SPACE.search(value)):
        return f"{name}={value.replace('+', '%20')}"
    return f"{name}={value}"
