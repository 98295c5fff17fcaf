"""Rejects the options whose strings would not be the keys that their author means.

A *template* is a key such as ``"order-{order_id}"`` that names a parameter of its function. tq fills in no
placeholders, so all calls would share that one key.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from tq.calls.arguments import Parameters
from tq.client.task_records import Debounce, Unique
from tq.client.validation import reject_ambiguous_enum
from tq.errors import InvalidRequest
from tq.model.key_errors import KEY_MISTAKE

_PLACEHOLDER: Final = re.compile(r"\{\s*(\w*)\s*(?:[.\[!:=|][^{}]*)?\}|%\((\w+)\)[sdr]")
_ARGUMENT_COLLECTIONS: Final = ("args", "kwargs")


def check_labels(options: Mapping[str, Any]) -> None:
    """Raise ``InvalidRequest`` if a queue, tag or header among a task's static fields is an ambiguous enum member."""
    reject_ambiguous_enum("queue", options.get("queue"))
    for tag in options.get("tags", ()):
        reject_ambiguous_enum("tags", tag)
    for name, value in options.get("headers", {}).items():
        reject_ambiguous_enum("headers", name)
        reject_ambiguous_enum("headers", value)


def check_fixed_key(field: str, option: Any, parameters: Parameters, *, is_declared: bool) -> None:
    """Raise ``InvalidRequest`` if a key that is the same for every call is a template or an ambiguous enum member.

    A key that is passed to ``options()`` can contain data such as JSON, so ``{}`` and ``{0}`` count only in a declared
    one.
    """
    key = _key_of(option)
    if not isinstance(key, str):
        return
    reject_ambiguous_enum(field, key)
    for match in _PLACEHOLDER.finditer(key):
        name = match[1] or match[2] or ""
        is_positional = (not name or name.isdigit() or name in _ARGUMENT_COLLECTIONS) and bool(parameters.names)
        if name in parameters.names or (is_declared and is_positional):
            name = name if name in parameters.names else parameters.names[0]
            raise InvalidRequest(
                f"{field} of {parameters.name} is {key!r}, which looks like a template, but tq does not fill in "
                f"{match[0]}, so all calls would share this key. Compute the key with an f-string, as in "
                f'`lambda {name}: f"prefix-{{{name}}}"`',
                detail={"field": field, KEY_MISTAKE: True},
            )


def check_computed_key(field: str, function: object, result: Any, parameters: Parameters) -> None:
    """Raise ``InvalidRequest`` if a key function has returned a literal template, because it lacks the ``f`` prefix.

    A key that contains a placeholder only because an argument does is valid.
    """
    key = _key_of(result)
    if isinstance(key, str) and "{" in key and key in getattr(getattr(function, "__code__", None), "co_consts", ()):
        check_fixed_key(field, key, parameters, is_declared=False)


def _key_of(option: Any) -> Any:
    return option.key if isinstance(option, (Unique, Debounce)) else option
