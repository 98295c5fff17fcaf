"""Payloads in the format of the Celery transport."""

import json
from typing import Any

from celery import Celery

ID = "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"
CELERY = Celery("t", set_as_current=False)


def payload(args: Any = (), kwargs: Any = None, **options: Any) -> bytes:
    """Build a message as Celery does, with the transport's field order."""
    message = CELERY.amqp.as_task_v2(ID, "shop.add", args, kwargs or {}, **options)
    written = {"headers": message.headers, "body": json.dumps(message.body), "properties": {"delivery_tag": ID}}
    return json.dumps(written).encode()
