"""Whether an answer is of the type that was asked for. The first one counts, so a slip would be for good: the function
that asked would fail with it at each attempt.

The question has its type with it, as JSON Schema. Looked at is the kind of the whole, and which members it must have.
Who reads the answer has the last word.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from tq import limits
from tq.errors import InvalidRequest
from tq.model.enums import PROMISE_SCHEMA_HEADER
from tq.model.task_spec import JSON, parse
from tq.store.tables import Table
from tq.store.txn import ReadTxn

VALIDATED_BYTES_MAX: Final = 64 * limits.KIB
JSON_TYPES: Final[Mapping[str, tuple[tuple[type, ...], str]]] = {
    "boolean": ((bool,), "true or false"),
    "integer": ((int, bool), "an integer"),
    "number": ((int, float, bool), "a number"),
    "string": ((str,), "a string in double quotes"),
    "array": ((list,), "a list"),
    "object": ((dict,), "an object"),
}


def check_promise_value(txn: ReadTxn, id: bytes, content_type: str, data: bytes) -> None:
    """Raises InvalidRequest."""
    raw = txn.get(Table.SPECS, id)
    if raw is None or content_type != JSON or len(data) > VALIDATED_BYTES_MAX:
        return
    schema = dict(parse(raw).headers).get(PROMISE_SCHEMA_HEADER)
    if schema is None:
        return
    try:
        value = json.loads(data)
        bound = find_violation(json.loads(schema), value)
    except (ValueError, RecursionError):
        return
    if bound is not None:
        raise InvalidRequest.of("the answer", value, f"must be {bound}")


def find_violation(schema: Any, value: Any) -> str | None:
    """What it must be and is not. schema: somebody has submitted it, so it may be anything."""
    kind = schema.get("type") if isinstance(schema, dict) else None
    if not isinstance(kind, str) or kind not in JSON_TYPES:
        return None
    types, words = JSON_TYPES[kind]
    if type(value) not in types:
        return words
    needed = schema.get("required") if kind == "object" else None
    names = needed if isinstance(needed, list) else []
    missing = [name for name in names if isinstance(name, str) and name not in value]
    return f"an object with {', '.join(missing)}" if missing else None
