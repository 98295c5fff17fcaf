"""What steps, and what is submitted, are known by in their task: hashes."""

from __future__ import annotations

import json
from collections.abc import Iterable
from hashlib import blake2b
from typing import Any

from tq.model.step_record import KEY_BYTES


def digest(*parts: bytes) -> bytes:
    return blake2b(b"".join(parts), digest_size=KEY_BYTES).digest()


def occurrence_key(key: bytes, count: int) -> bytes:
    """Of an equal call, behind so many others."""
    return digest(key, count.to_bytes(4)) if count else key


def task_key(type: str, payload: bytes, after: str = "") -> bytes:
    """Of a call of a task; dicts in any order. after: what it waits for in its workflow."""
    try:
        payload = dump_canonical_json(json.loads(payload))
    except ValueError:  # of another codec
        pass
    return digest(*[len(part).to_bytes(4) + part for part in (type.encode(), payload, after.encode())])


def group_key(name: str) -> bytes:
    return digest(name.encode())


def batch_key(type: str, payloads: Iterable[bytes]) -> bytes:
    """Of calls of one task, which may be many: as they are."""
    made = blake2b(b"many\0" + type.encode() + b"\0", digest_size=KEY_BYTES)
    for payload in payloads:
        made.update(len(payload).to_bytes(4))
        made.update(payload)
    return made.digest()


def submit_key(tasks: Iterable[bytes]) -> bytes:
    return digest(b"submit\0", *tasks)


def dump_canonical_json(plain: Any) -> bytes:
    """JSON in one order."""
    return json.dumps(plain, sort_keys=True, ensure_ascii=False, separators=(",", ":")).encode()
