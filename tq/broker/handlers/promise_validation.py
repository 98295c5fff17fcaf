"""Validates a promise's value against the type that the waiting task expects.

Only the first completion of a promise counts. A value of the wrong type would therefore be permanent, and the waiting
task would fail on every attempt.

The promise carries its type as a JSON Schema. The broker checks only the top-level type and the required properties.
The task validates the value fully when it reads it.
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
"""For each JSON Schema type, the Python types that match it and its description in error messages."""


def check_promise_value(txn: ReadTxn, id: bytes, content_type: str, data: bytes) -> None:
    """Raise InvalidRequest if the value that completes a promise does not match the promise's JSON Schema.

    This check is best effort: it skips unknown promises, promises without a schema, large values and values that are
    not valid JSON.
    """
    raw = txn.get(Table.SPECS, id)
    if raw is None or content_type != JSON or len(data) > VALIDATED_BYTES_MAX:
        return
    schema = dict(parse(raw).headers).get(PROMISE_SCHEMA_HEADER)
    if schema is None:
        return
    try:
        value = json.loads(data)
        expected = find_violation(json.loads(schema), value)
    except ValueError, RecursionError:
        return
    if expected is not None:
        raise InvalidRequest.of("the answer", value, f"must be {expected}")


def find_violation(schema: Any, value: Any) -> str | None:
    """Describe what ``value`` must be if it violates the schema, or return None if it matches.

    The schema comes from a client, so it may be any JSON value.
    """
    kind = schema.get("type") if isinstance(schema, dict) else None
    if not isinstance(kind, str) or kind not in JSON_TYPES:
        return None
    types, description = JSON_TYPES[kind]
    if type(value) not in types:
        return description
    required = schema.get("required") if kind == "object" else None
    names = required if isinstance(required, list) else []
    missing = [name for name in names if isinstance(name, str) and name not in value]
    return f"an object with {', '.join(missing)}" if missing else None
