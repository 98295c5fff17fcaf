"""Decoding of tasks sent through tq's Celery transport, so that they can be displayed in Celery's terms.

This module is a ``MessageFormat`` (``tq/util/libraries.py``).

The payload of such a task is a kombu message in JSON. Its headers identify the task, and its body holds the arguments
(``tq/contrib/celery_transport/messages.py``). Celery's results are stored in the broker's key-value store
(``result_backend.py`` in that package). This module reads both without importing Celery. The data is untrusted:
reads are limited in size, a malformed message is treated as an ordinary payload, and only JSON is decoded,
never pickle.
"""

import json
import re
from typing import Any, Final

import attrs

from tq import limits
from tq.client.task_records import CeleryTask
from tq.util.redact import mask_secrets

READ_BYTES_MAX: Final = limits.MIB
"""The size limit for parsing. Only the headers of a larger message, or the state of a larger result, are read."""
HEADERS_PREFIX: Final = '{"headers": '
"""The start of a Celery message. Messages from older tq versions start with ``BODY_PREFIX`` instead."""
BODY_PREFIX: Final = b'{"body": "'
RESULT_KEY = "celery-task-meta-"
NO_TAG: Final = "00000000-0000-0000-0000-000000000000"
"""The delivery tag of a message that takes its ID from its tq task, such as one that a schedule submits repeatedly."""
REVOKED_TYPE: Final = "tq.revoked"
"""The type of a placeholder that occupies the ID of a task that was revoked before it reached the brokers."""
TEXT_CHARS_MAX: Final = 2_048
CHAIN_LENGTH_MAX: Final = 100
ERROR_STATES: Final = ("FAILURE", "RETRY", "REVOKED")
"""The Celery states whose result is an error. tq shows its own record of that error instead."""

_STATE_PATTERN: Final = re.compile(rb'\{"status": "(\w{1,64})"')
_TOKEN_PATTERN: Final = re.compile(
    r"""'([^\W\d]\w*)': |'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[\[({]|[\])}]|, |.""", re.DOTALL
)


def parse_headers(prefix: bytes) -> dict[str, Any] | None:
    """Return the Celery headers from the start of a task's payload, or None if they are absent or incomplete.

    A Celery message is a JSON object that normally starts with its headers, so they can be parsed without the rest.
    Older tq versions put the body first. Such a message can be parsed only if ``prefix`` contains all of it.
    """
    starts_with_headers = prefix.startswith(HEADERS_PREFIX.encode())
    if not starts_with_headers and not prefix.startswith(BODY_PREFIX):
        return None
    try:
        text = prefix.decode(errors="ignore")  # The prefix may end in the middle of a character.
        headers = (
            json.JSONDecoder().raw_decode(text, len(HEADERS_PREFIX))[0]
            if starts_with_headers
            else json.loads(text)["headers"]
        )
    except LookupError, RecursionError, TypeError, ValueError:
        return None
    # Every Celery task message has these two headers, which tell it apart from other JSON with a "headers" key.
    is_task = isinstance(headers, dict) and isinstance(headers.get("task"), str) and "lang" in headers
    return headers if is_task else None


def parse_task(payload: bytes, id: str) -> CeleryTask | None:
    """Decode the Celery metadata in the payload of the tq task ``id``. Return None if it is not a Celery message.

    The payload is untrusted, so malformed fields get their defaults and long values are truncated.
    """
    headers = parse_headers(payload[:READ_BYTES_MAX])
    if headers is None:
        return None
    _args, _kwargs, embedded = _parse_body(payload) or ([], {}, {})
    retries, chain = headers.get("retries"), embedded.get("chain")
    # Celery stores the remaining tasks of a chain in reverse order.
    signatures = chain[::-1][:CHAIN_LENGTH_MAX] if isinstance(chain, list) else []
    return CeleryTask(
        _sanitize_text(headers.get("id")) or id,  # A scheduled message has no ID of its own.
        format_arguments(headers),
        retries if type(retries) is int and 0 <= retries < 1 << 31 else 0,
        eta=_sanitize_text(headers.get("eta")),
        parent=_sanitize_text(headers.get("parent_id")),
        root=_sanitize_text(headers.get("root_id")),
        group=_sanitize_text(headers.get("group")),
        chord=_parse_signature(embedded.get("chord")),
        chain=tuple(filter(None, map(_parse_signature, signatures))),
    )


def preview_arguments(prefix: bytes) -> str | None:
    """Return the arguments in the start of a payload as in a function call, or None if it is not a Celery message."""
    headers = parse_headers(prefix)
    return None if headers is None else format_arguments(headers)


def explain_misdelivery(name: str, payload: bytes) -> str:
    """Return why the tq task ``name`` cannot decode a payload if it is a Celery message, or else an empty string."""
    if parse_headers(payload[:READ_BYTES_MAX]) is None:
        return ""
    return (
        f"{name}() cannot read a message that Celery sent. Give the ported task another name or queue, and keep a "
        "Celery worker for the backlog. Then run `tq retry` for its dead tasks"
    )


def with_state(task: CeleryTask, stored_result: bytes | None) -> tuple[CeleryTask, bytes | None]:
    """Return the task with its Celery state filled in, and its result as JSON.

    ``stored_result`` is the value in the key-value store under ``RESULT_KEY`` plus the task's Celery ID.
    """
    # Read the state from the start of the JSON text, so that a large result need not be parsed.
    match = _STATE_PATTERN.match(stored_result or b"")
    if stored_result is None or match is None:  # There is no result, or Celery uses another serializer.
        return task, None
    state = match[1].decode(errors="replace")
    result = None
    if state not in ERROR_STATES and len(stored_result) <= READ_BYTES_MAX:
        try:
            result = json.dumps(json.loads(stored_result)["result"]).encode()
        except LookupError, RecursionError, ValueError:
            pass
    return attrs.evolve(task, state=state), result


def extract_arguments(payload: bytes) -> bytes | None:
    """Return a message's arguments as JSON for editing, or None if they are not JSON or are too large."""
    body = _parse_body(payload)
    return None if body is None else json.dumps({"args": body[0], "kwargs": body[1]}).encode()


def replace_arguments(payload: bytes, arguments: bytes) -> bytes:
    """Return the same message with new ``arguments``, in the format of ``extract_arguments``.

    Raises ``ValueError`` if the arguments have the wrong form.
    """
    message = json.loads(payload)
    _args, _kwargs, embedded = json.loads(message["body"])
    return _encode_with_arguments(message, arguments, embedded)


def build_resubmission(payload: bytes, arguments: bytes) -> bytes:
    """Return a copy of a message with new ``arguments``, in the format of ``extract_arguments``.

    The copy is detached from its chain or chord, and uses its tq task's ID as its Celery ID. Raises ``ValueError`` if
    the arguments have the wrong form.
    """
    message = json.loads(payload)
    # Set the headers that belong to the original call to None.
    message["headers"] |= dict.fromkeys(("id", "root_id", "parent_id", "group", "group_index", "eta", "expires"))
    message["headers"]["retries"] = 0
    # `NO_TAG` makes the worker use the tq task's ID as the Celery ID when it decodes the message.
    message["properties"] |= {"delivery_tag": NO_TAG, "correlation_id": None, "expiration": None}
    return _encode_with_arguments(message, arguments, dict.fromkeys(("callbacks", "errbacks", "chain", "chord")))


def _encode_with_arguments(message: dict[str, Any], arguments: bytes, embedded: dict[str, Any]) -> bytes:
    edited = json.loads(arguments)
    types = {name: type(value) for name, value in edited.items()} if isinstance(edited, dict) else {}
    if types != {"args": list, "kwargs": dict}:
        raise ValueError('the arguments of a Celery task must have the form {"args": [...], "kwargs": {...}}')
    args, kwargs = edited["args"], edited["kwargs"]
    message["headers"] |= {"argsrepr": repr(tuple(args)), "kwargsrepr": repr(kwargs)}
    message["body"] = json.dumps([args, kwargs, embedded])
    return json.dumps(message).encode()


def format_arguments(headers: dict[str, Any]) -> str:
    """Format the arguments like a call, such as ``20, 22, to='ana'``.

    This uses Celery's display strings, so arguments that the sender chose to hide stay hidden.
    """
    args, kwargs = (_sanitize_text(headers.get(name)) or "" for name in ("argsrepr", "kwargsrepr"))
    if args.startswith("(") and args.endswith(")"):
        args = args[1:-1].removesuffix(",")
    return mask_secrets(", ".join(filter(None, (args, _format_kwargs(kwargs)))))


def _format_kwargs(text: str) -> str:
    """Reformat the ``repr`` of a dict as keyword arguments: ``{'to': 'ana', 'n': 3}`` becomes ``to='ana', n=3``.

    The text is split into tokens, and only keys outside nested brackets are rewritten. Text that is not enclosed in
    braces is returned unchanged.
    """
    if not (text.startswith("{") and text.endswith("}")):
        return text
    pieces, depth, is_item_start = [], 0, True
    for match in _TOKEN_PATTERN.finditer(text[1:-1]):
        token = match[0]
        # `match[1]` is set if the token is a quoted name followed by a colon, and holds the name.
        pieces.append(f"{match[1]}=" if match[1] and is_item_start and not depth else token)
        depth += (token in "[({") - (token in "])}")
        is_item_start = token == ", "
    return "".join(pieces)


def _parse_body(payload: bytes) -> tuple[list[Any], dict[str, Any], dict[str, Any]] | None:
    """Return a message's args, kwargs and follow-up tasks, or None if the body is too large or is not JSON."""
    if len(payload) > READ_BYTES_MAX:
        return None
    try:
        # The payload is JSON, and its "body" is JSON text again. Celery embeds the callbacks, chain and chord as the
        # third item.
        args, kwargs, embedded = json.loads(json.loads(payload)["body"])
    except LookupError, RecursionError, TypeError, ValueError:
        return None
    if isinstance(args, list) and isinstance(kwargs, dict) and isinstance(embedded, dict):
        return args, kwargs, embedded
    return None


def _parse_signature(signature: Any) -> tuple[str, str] | None:
    """Return the task name and ID of a Celery signature, or None if it is malformed."""
    if not isinstance(signature, dict):
        return None
    options = signature.get("options")
    id = options.get("task_id") if isinstance(options, dict) else None
    return _sanitize_text(signature.get("task")) or "", _sanitize_text(id) or ""


def _sanitize_text(value: Any) -> str | None:
    """Truncate a string and replace unpaired surrogates, which JSON escapes can produce.

    Return None for other values.
    """
    return value[:TEXT_CHARS_MAX].encode(errors="replace").decode() if isinstance(value, str) else None
