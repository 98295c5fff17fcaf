"""Payloads that no Celery worker can run."""

import json
import uuid
from typing import Any

from tq.contrib.automatic.celery_messages import NO_TAG

TASK = "tests.integration.cluster.frameworks.celery_shop.add"


def build(**fields: Any) -> bytes:
    """Return a valid message, with ``fields`` in place of its own."""
    message = {
        "headers": {"task": TASK, "id": str(uuid.uuid4())},
        "body": "[[1, 2], {}, {}]",
        "content-type": "application/json",
        "content-encoding": "utf-8",
        "properties": {"delivery_tag": "tag"},
    }
    return json.dumps(message | fields).encode()


def with_headers(**headers: Any) -> bytes:
    return build(headers={"task": TASK, "id": str(uuid.uuid4()), **headers})


NOT_MESSAGES = {
    "native arguments": b'{"n":1}',
    "empty": b"",
    "text": b"hello",
    "binary": b"\xff",
    "list": b"[]",
    "deep": b"[" * 50_000,
    "typed value": b'{"__type__": "decimal", "__value__": "x"}',
    "properties": build(properties=None),
    "no tag": build(properties={}),
    "expiration": build(properties={"delivery_tag": NO_TAG, "expiration": "soon"}),
    "delivery info": build(properties={"delivery_tag": "tag", "delivery_info": 1}),
    "base64": build(body="a", properties={"delivery_tag": "tag", "body_encoding": "base64"}),
    "headers": build(headers=[1]),
}
UNREADABLE = {
    "no id": build(headers={"task": TASK}),
    "id": with_headers(id=[1]),
    "compression": build(body="x", headers={"task": TASK, "id": "a", "compression": "unknown"}),
    "time limits": with_headers(timelimit=5),
    "body": build(body="{"),
    "short body": build(body="[1]"),
    "scalar body": build(body="1"),
    "content type": build(**{"content-type": "application/x-unknown"}),
    "eta": with_headers(eta="soon"),
    "expires": with_headers(expires=[1]),
    "arguments": build(body="[1, 2, {}]"),
    "text as time limit": with_headers(timelimit=["a", "b"]),
}
INVALID = {
    "no headers": build(headers=None),
    "null id": with_headers(id=None),
    "canvas": build(body="[[1, 2], {}, 3]"),
    "chord": build(body='[[1], {}, {"chord": 1, "errbacks": 1}]'),
}
"""Celery reports these with its own errors."""
MALFORMED = NOT_MESSAGES | UNREADABLE | INVALID
