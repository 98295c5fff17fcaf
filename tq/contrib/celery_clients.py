"""From a URL of Celery's configuration to a client, one for all connections of a process."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import unquote

from tq.client.sync_client import Client
from tq.contrib import celery_gevent
from tq.errors import ConfigError
from tq.util.redact import mask_secrets

CLIENT_OPTIONS: Final = ("api_key", "ca_file", "insecure", "timeout")
"""Of ``broker_transport_options`` and ``result_backend_transport_options``: arguments of ``Client``."""
FAIL_FAST_OPTIONS: Final = {"timeout": 10.0, "reach": 0}
"""Of a client for a web request, which must not wait long: where no broker can be reached, that is an error at once."""

_CLIENTS: Final[dict[tuple[Any, ...], Client]] = {}
PINS: Final[dict[Any, Any]] = {}
"""Shared by all Celery connections of the process, so that a new connection cannot reach another cluster."""


def get_client(url: str, options: Mapping[str, Any], ssl: object = None, *, fail_fast: bool = False) -> Client:
    """The client of this process; a child of a fork gets its own.

    Args:
        ssl: ``broker_use_ssl``, of which the ``ca_certs`` count.
        is_hasty: see ``HASTY``. Who sets a ``timeout`` has the patience for it.
    """
    brokers, given = _build_client_arguments(url, options, ssl)
    if fail_fast and "timeout" not in given:
        given.update(FAIL_FAST_OPTIONS)
    known = (os.getpid(), brokers, *sorted(given.items()))
    client = _CLIENTS.get(known)
    if client is None:
        celery_gevent.adapt_client()
        client = _CLIENTS.setdefault(known, Client(brokers or None, name="celery", pins=PINS, **given))
    return client


def create_client(url: str, options: Mapping[str, Any], ssl: object = None) -> Client:
    """One that nobody else has."""
    brokers, given = _build_client_arguments(url, options, ssl)
    return Client(brokers or None, name="celery", pins=PINS, **given)


def _build_client_arguments(url: str, options: Mapping[str, Any], ssl: object) -> tuple[str, dict[str, Any]]:
    brokers, key = parse_url(url)
    given = {name: options[name] for name in CLIENT_OPTIONS if name in options}
    if key is not None:
        given["api_key"] = key
    if isinstance(ssl, Mapping) and ssl.get("ca_certs"):
        given.setdefault("ca_file", ssl["ca_certs"])
    return brokers, given


def parse_url(url: str) -> tuple[str, str | None]:
    """``tqs://:KEY@host:7379,host:7379`` as the addresses, with their scheme, and the key.
    Also several of them, with semicolons."""
    schemes, places, key = set(), [], None
    for one in url.split(";"):
        scheme, mark, rest = one.partition("://")
        if not mark or scheme not in ("tq", "tqs"):
            raise ConfigError(f"{redact_url(url)!r} is not a tq URL. Use tq://host:7379, or tqs://host:7379 for TLS")
        who, _, where = rest.rpartition("@")
        where, slash, database = where.rstrip("/").partition("/")
        if slash:
            raise ConfigError(
                f"tq URLs do not support database numbers or virtual hosts. Remove /{database} from the URL. To keep "
                "apps apart, give each app its own task_default_queue"
            )
        schemes.add(scheme)
        places.append(where)
        key = key or unquote(who.rpartition(":")[2]) or None
    where = ",".join(filter(None, places))
    return f"{max(schemes)}://{where}" if where else "", key


def redact_url(url: str, mask: str = "**") -> str:
    """Without the key, wherever it stands."""
    shown = []
    for one in url.split(";"):
        scheme, _, rest = one.partition("://")
        who, at, where = rest.rpartition("@")
        shown.append(f"{scheme}://{':' + mask + at if who else ''}{mask_secrets(where)}")
    return ";".join(shown)
