"""Signed HTTP callbacks to a tenant."""

import hmac
import json
import time
from collections.abc import Mapping
from typing import Any
from urllib.request import Request, urlopen

from documents import database

AGE_SECONDS_MAX = 300


def sign(secret: str, id: str, timestamp: str, body: bytes) -> str:
    return hmac.new(secret.encode(), f"{id}.{timestamp}.".encode() + body, "sha256").hexdigest()


def send(tenant: str, id: str, event: dict[str, Any]) -> None:
    """Post an event to the tenant. An error status raises an exception, so that tq retries the calling task."""
    url, secret = database.get_callback(tenant)
    body, timestamp = json.dumps(event).encode(), str(int(time.time()))
    headers = {
        "Content-Type": "application/json",
        "Callback-Id": id,
        "Callback-Timestamp": timestamp,
        "Callback-Signature": sign(secret, id, timestamp, body),
    }
    urlopen(Request(url, body, headers), timeout=30).close()


def is_authentic(secret: str, headers: Mapping[str, str], body: bytes) -> bool:
    """Check a callback's signature and age. The tenant's server does this."""
    id, timestamp, signature = (headers.get(f"Callback-{name}", "") for name in ("Id", "Timestamp", "Signature"))
    is_signed = hmac.compare_digest(sign(secret, id, timestamp, body).encode(), signature.encode())
    return is_signed and abs(time.time() - int(timestamp)) <= AGE_SECONDS_MAX
