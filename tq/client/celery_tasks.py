"""Decoding of tasks sent through tq's Celery transport, so that they can be displayed in Celery's terms.

The payload of such a task is a kombu message in JSON. Its headers identify the task, and its body holds the arguments
(``tq/contrib/celery_transport/messages.py``). Celery's results are stored as notes (``results.py`` in that package).
This module reads both without importing Celery. The data is untrusted: reads are limited in size, a malformed message
is treated as an ordinary payload, and only JSON is decoded, never pickle.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

import attrs

from tq import limits
from tq.util.redact import mask_secrets

READ_BYTES_MAX: Final = limits.MIB
"""Of a message, or of a result: what is longer has its headers, or its state, alone."""
HEADERS_PREFIX: Final = '{"headers": '
"""How a message begins; those of older versions begin with the body."""
BODY_PREFIX: Final = b'{"body": "'
RESULT_KEY: Final = "celery-task-meta-"
NO_TAG: Final = "00000000-0000-0000-0000-000000000000"
"""Tag of a message that has the id of its task: a schedule submits it again and again."""
TEXT_CHARS_MAX: Final = 2_048
CHAIN_LENGTH_MAX: Final = 100
ERROR_STATES: Final = ("FAILURE", "RETRY", "REVOKED")
"""Their result is an error, which tq knows, too."""

_STATE_PATTERN: Final = re.compile(rb'\{"status": "(\w{1,64})"')
_TOKEN_PATTERN: Final = re.compile(
    r"""'([^\W\d]\w*)': |'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[\[({]|[\])}]|, |.""", re.DOTALL
)


@attrs.frozen
class CeleryTask:
    """Celery's metadata for a task that was sent through tq's Celery transport.

    Attributes:
        id: Celery's task ID, which stays the same across Celery retries.
        arguments: The arguments formatted as in a function call, and truncated as Celery does.
        retries: How many times Celery ran the task before this run.
        state: Celery's state for the last run, such as ``SUCCESS`` or ``RETRY``. None if the result is not stored in
            tq, has expired, or is not visible to this API key.
        eta: The scheduled start time, in Celery's format.
        parent: The Celery ID of the task that sent this one.
        root: The Celery ID of the first task in the workflow.
        group: The ID of the Celery group that contains the task.
        chord: The ``(name, id)`` of the callback that runs when the whole group has finished.
        chain: The ``(name, id)`` of each task that follows in the chain.
    """

    id: str
    arguments: str = ""
    retries: int = 0
    state: str | None = None
    eta: str | None = None
    parent: str | None = None
    root: str | None = None
    group: str | None = None
    chord: tuple[str, str] | None = None
    chain: tuple[tuple[str, str], ...] = ()


def parse_headers(start: bytes) -> dict[str, Any] | None:
    """Return the Celery headers from the start of a payload, or None if they are absent or incomplete."""
    is_new = start.startswith(HEADERS_PREFIX.encode())
    if not is_new and not start.startswith(BODY_PREFIX):
        return None
    try:
        text = start.decode(errors="ignore")  # it may be cut within a character
        headers = json.JSONDecoder().raw_decode(text, len(HEADERS_PREFIX))[0] if is_new else json.loads(text)["headers"]
    except (LookupError, RecursionError, TypeError, ValueError):
        return None
    is_task = isinstance(headers, dict) and isinstance(headers.get("task"), str) and "lang" in headers
    return headers if is_task else None


def parse_task(payload: bytes, id: str) -> CeleryTask | None:
    """Decode the payload of the tq task ``id``. Returns None if it is not a Celery message."""
    headers = parse_headers(payload[:READ_BYTES_MAX])
    if headers is None:
        return None
    _args, _kwargs, then = _parse_body(payload) or ([], {}, {})
    retries, chain = headers.get("retries"), then.get("chain")
    steps = chain[::-1][:CHAIN_LENGTH_MAX] if isinstance(chain, list) else []
    return CeleryTask(
        _sanitize_text(headers.get("id")) or id,  # a schedule submits one message again and again
        format_arguments(headers),
        retries if type(retries) is int and 0 <= retries < 1 << 31 else 0,
        eta=_sanitize_text(headers.get("eta")),
        parent=_sanitize_text(headers.get("parent_id")),
        root=_sanitize_text(headers.get("root_id")),
        group=_sanitize_text(headers.get("group")),
        chord=_parse_signature(then.get("chord")),
        chain=tuple(filter(None, map(_parse_signature, steps))),
    )


def with_state(task: CeleryTask, note: bytes | None) -> tuple[CeleryTask, bytes | None]:
    """The same with its state, and its result in JSON. note: what stands under RESULT_KEY and its id."""
    found = _STATE_PATTERN.match(note or b"")
    if note is None or found is None:  # or Celery writes results in another way
        return task, None
    state = found[1].decode(errors="replace")
    result = None
    if state not in ERROR_STATES and len(note) <= READ_BYTES_MAX:
        try:
            result = json.dumps(json.loads(note)["result"]).encode()
        except (LookupError, RecursionError, ValueError):
            pass
    return attrs.evolve(task, state=state), result


def extract_arguments(payload: bytes) -> bytes | None:
    """The arguments alone, in JSON. None: they are in another form, or too long."""
    body = _parse_body(payload)
    return None if body is None else json.dumps({"args": body[0], "kwargs": body[1]}).encode()


def build_resubmission(payload: bytes, arguments: bytes) -> bytes:
    """The message for a run by itself, without the chain or chord that it was in, with these arguments (``editable``).
    Celery takes the id of the task for its own. Raises ValueError: they are none."""
    given = json.loads(arguments)
    kinds = {name: type(value) for name, value in given.items()} if isinstance(given, dict) else {}
    if kinds != {"args": list, "kwargs": dict}:
        raise ValueError('the arguments of a Celery task must have the form {"args": [...], "kwargs": {...}}')
    message, args, kwargs = json.loads(payload), given["args"], given["kwargs"]
    message["headers"] |= dict.fromkeys(("id", "root_id", "parent_id", "group", "group_index", "eta", "expires"))
    message["headers"] |= {"retries": 0, "argsrepr": repr(tuple(args)), "kwargsrepr": repr(kwargs)}
    message["properties"] |= {"delivery_tag": NO_TAG, "correlation_id": None, "expiration": None}
    message["body"] = json.dumps([args, kwargs, dict.fromkeys(("callbacks", "errbacks", "chain", "chord"))])
    return json.dumps(message).encode()


def format_arguments(headers: dict[str, Any]) -> str:
    """As one would write the call: ``20, 22, to='ana'``. They are those that Celery shows, which hides what it was told
    to hide."""
    args, kwargs = (_sanitize_text(headers.get(name)) or "" for name in ("argsrepr", "kwargsrepr"))
    if args.startswith("(") and args.endswith(")"):
        args = args[1:-1].removesuffix(",")
    return mask_secrets(", ".join(filter(None, (args, _format_kwargs(kwargs)))))


def _format_kwargs(text: str) -> str:
    """``{'to': 'ana', 'n': 3}`` as ``to='ana', n=3``."""
    if not (text.startswith("{") and text.endswith("}")):
        return text
    found, depth, is_first = [], 0, True
    for part in _TOKEN_PATTERN.finditer(text[1:-1]):
        mark = part[0]
        found.append(f"{part[1]}=" if part[1] and is_first and not depth else mark)
        depth += (mark in "[({") - (mark in "])}")
        is_first = mark == ", "
    return "".join(found)


def _parse_body(payload: bytes) -> tuple[list[Any], dict[str, Any], dict[str, Any]] | None:
    """Arguments by place and by name, and what Celery does when the task is done. None: it is pickle, for example."""
    if len(payload) > READ_BYTES_MAX:
        return None
    try:
        args, kwargs, then = json.loads(json.loads(payload)["body"])
    except (LookupError, RecursionError, TypeError, ValueError):
        return None
    if isinstance(args, list) and isinstance(kwargs, dict) and isinstance(then, dict):
        return args, kwargs, then
    return None


def _parse_signature(signature: Any) -> tuple[str, str] | None:
    if not isinstance(signature, dict):
        return None
    options = signature.get("options")
    id = options.get("task_id") if isinstance(options, dict) else None
    return _sanitize_text(signature.get("task")) or "", _sanitize_text(id) or ""


def _sanitize_text(value: Any) -> str | None:
    """Half a surrogate pair, which only an escape can write, is replaced."""
    return value[:TEXT_CHARS_MAX].encode(errors="replace").decode() if isinstance(value, str) else None
