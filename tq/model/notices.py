"""The format of notices, with which the broker reports a task that ended without a worker's verdict.

Celery keeps chords, callbacks and results up to date in its workers, so a worker must learn of every task that the
broker cancels, expires or gives up on. A task asks for that with ``NOTICE_HEADER``. Its notice is a completion hook
(``hooks.py``) that needs no declaration, so it also works before the first worker has started.

A notice has its own task type, so an older worker cannot claim it and run the revoked task. It also has its own queue,
so it does not count toward the rate limit or the length of the task's queue.

``celery purge`` must not end chords, so it marks each task in the key-value store before it cancels the task. The
broker then deletes the mark instead of submitting a notice. Before log format 8, the worker that receives the notice
does that. Unlike a new kind of cancellation, a mark therefore works with any mix of clients and brokers.
"""

import uuid
from typing import Final

from tq import limits
from tq.model.task_spec import Retry, Spec, encode

NOTICE_HEADER: Final = "tq-notice"
NOTICE_TYPE_PREFIX: Final = "notice:"
NOTICE_QUEUE: Final = "celery.notices"
"""The queue of all notices. The API keys of Celery workers already allow ``celery*``."""
PURGE_MARK_PREFIX: Final = "celery-purged-"


def mark_key(prefix: str, id: str) -> str:
    """Return the key of a task's mark. The ID is hashed, because a Celery ID can be longer than a key."""
    return prefix + uuid.uuid5(uuid.NAMESPACE_OID, id).hex


def notice_type(queue: str) -> str:
    """Return the task type of the notices about a queue's tasks, which only that queue's workers register."""
    return (NOTICE_TYPE_PREFIX + queue)[: limits.NAME_CHARS_MAX].rstrip(" ")


def build_template(queue: str) -> bytes:
    """Return the encoded notice for a task in ``queue``. It expires, because the queue may never have a worker."""
    spec = Spec(bytes(limits.ID_BYTES), notice_type(queue), b"", NOTICE_QUEUE)
    return encode(spec._replace(expires_in_ms=limits.DAY_MS, retry=Retry(limits.HOOK_ATTEMPTS_DEFAULT)))
