"""Converts the results of agent operations to and from the values that steps store.

The formats extend those of tq 0.3.0, so that old and new workers can continue each other's tasks. A model response is
stored as a list of one message, and a tool result as ``[tag, data]``. Data that 0.3.0 did not store goes under the key
``_EXTRAS``, which it ignores. Only the tag ``"record"`` is new. It is used for outcomes that 0.3.0 cannot represent.
"""

from functools import lru_cache
from typing import Any, Final

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai.durable_exec import CallToolResult

_ADAPTERS_MAX: Final = 1_000
_EXTRAS: Final = "tq"
_ERROR_KINDS: Final = {"retry": "model_retry", "failed": "tool_failed"}
_ERROR_TAGS: Final = {kind: tag for tag, kind in _ERROR_KINDS.items()}


class _Codec:
    """Pydantic AI's JSON codec, but with bytes in base64, which is also how it sends them to models."""

    def dump(self, tp: Any, value: Any) -> Any:
        """Convert a value of type ``tp`` to JSON data. The adapter handles lists, so the value is wrapped in one.

        A tool's result is always written with its fields' aliases. For other types, None keeps their own setting.
        """
        return _adapter(tp).dump_python([value], mode="json", by_alias=tp is CallToolResult or None)[0]

    def load(self, tp: Any, payload: Any) -> Any:
        """Convert JSON data to a value of type ``tp``. The adapter handles lists, so the data is wrapped in one."""
        return _adapter(tp).validate_python([payload])[0]


CODEC: Final = _Codec()


@lru_cache(_ADAPTERS_MAX)
def _adapter(tp: Any) -> TypeAdapter[list[Any]]:
    """Return an adapter for a list of the type, because pydantic rejects a configuration for a bare dataclass."""
    return TypeAdapter(list[tp], config=ConfigDict(ser_json_bytes="base64", val_json_bytes="base64"))


def pack_response(payload: dict[str, Any]) -> list[Any]:
    """Convert a serialized model response to the value that a step stores: a list with one message.

    A streamed response arrives wrapped in a dict with other fields, which are stored under ``_EXTRAS``.
    """
    if "response" not in payload:
        return [payload]
    extras = dict(payload)
    return [{**extras.pop("response"), _EXTRAS: extras}]


def unpack_response(stored: list[Any], *, is_streamed: bool) -> dict[str, Any]:
    """Rebuild a serialized model response from its stored form.

    A streamed request's response is wrapped again with the fields, such as the output mode, that were stored alongside
    it.
    """
    response = dict(stored[0])
    extras = response.pop(_EXTRAS, None)
    return {"response": response, **extras} if extras and is_streamed else response


def pack_tool_result(payload: dict[str, Any]) -> list[Any]:
    """Convert Pydantic AI's serialized ``CallToolResult`` to the ``[tag, data]`` pair that a step stores.

    ``unpack_tool_result`` lists the tags.
    """
    kind = payload["kind"]
    if kind in _ERROR_TAGS and payload.keys() == {"kind", "message"}:
        return [_ERROR_TAGS[kind], payload["message"]]
    if kind not in ("tool_return", "tool_content_result"):
        return ["record", payload]
    extras = dict(payload)
    result = extras.pop("result")
    # The outer `kind` belongs to the `CallToolResult`. The inner one, with a hyphen, marks a serialized `ToolReturn`.
    if kind == "tool_return" and isinstance(result, dict) and result.get("kind") == "tool-return":
        return ["return", {**result, _EXTRAS: extras}]
    if extras.keys() == {"kind"}:
        return ["value", result]
    return ["return", {"return_value": result, _EXTRAS: {**extras, "is_value": True}}]


def unpack_tool_result(stored: list[Any]) -> dict[str, Any]:
    """Rebuild Pydantic AI's serialized ``CallToolResult`` from the ``[tag, data]`` pair that a step has stored.

    The tag determines what ``data`` is:

    - ``retry`` or ``failed``: an error message.
    - ``value``: the tool's bare return value.
    - ``record``: the complete result, unchanged.
    - ``return``: a ``ToolReturn``, with the result's other fields under ``_EXTRAS``. If those include ``is_value``, the
      tool returned a bare value, which was wrapped only to store these fields.
    """
    tag, data = stored
    if tag in _ERROR_KINDS:
        return {"kind": _ERROR_KINDS[tag], "message": data}
    if tag == "value":
        return {"kind": "tool_content_result", "result": data}
    fields = dict(data)
    if tag == "record":
        return fields
    extras = {"kind": "tool_return", **fields.pop(_EXTRAS, {})}
    result = fields["return_value"] if extras.pop("is_value", False) else fields
    return {**extras, "result": result}
