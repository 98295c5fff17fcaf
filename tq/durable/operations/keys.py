"""The hashes that identify steps and submissions within a durable task.

These keys are stored in step records. If their inputs changed, unfinished tasks would repeat their steps.
"""

import json
from collections.abc import Iterable
from hashlib import blake2b

from tq.model.step_record import KEY_BYTES
from tq.serialization.json_values import dump_canonical_json


def digest(*parts: bytes) -> bytes:
    """Return a fixed-length hash of the concatenated parts. Such hashes identify calls in a step history."""
    return blake2b(b"".join(parts), digest_size=KEY_BYTES).digest()


def occurrence_key(key: bytes, count: int) -> bytes:
    """Return a distinct key for each repetition of the same call, so that each has its own record in the history.

    ``key`` is the hash of the call, for example of a step's name and arguments. ``count`` is the number of earlier
    calls with that hash in this run of the task. The first call keeps ``key``.
    """
    return digest(key, count.to_bytes(4)) if count else key


def task_key(type: str, payload: bytes, after: str = "") -> bytes:
    """Return the hash by which a replay recognizes the submission of one task. Key order in a JSON payload is ignored.

    For a task in a workflow, ``after`` identifies the task that it waits for and the outcome that it requires.
    """
    try:
        payload = dump_canonical_json(json.loads(payload))
    except ValueError:  # The payload is not JSON.
        pass
    return digest(*[len(part).to_bytes(4) + part for part in (type.encode(), payload, after.encode())])


def group_key(name: str) -> bytes:
    """Return the key of a group node in a workflow."""
    return digest(name.encode())


def batch_key(type: str, payloads: Iterable[bytes]) -> bytes:
    """Return the hash by which a replay finds a ``submit_many`` call.

    Unlike in ``task_key``, JSON payloads are hashed as they are, because a batch can have very many of them.
    """
    hasher = blake2b(b"many\0" + type.encode() + b"\0", digest_size=KEY_BYTES)
    for payload in payloads:
        hasher.update(len(payload).to_bytes(4))
        hasher.update(payload)
    return hasher.digest()


def submit_key(node_keys: Iterable[bytes]) -> bytes:
    """Return the key of a submission from the keys of its tasks and groups."""
    return digest(b"submit\0", *node_keys)
