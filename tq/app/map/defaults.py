"""Decides which default arguments a map compares and sends.

A map sends defaults, because a worker with outdated code would use its own, which the key does not describe. However,
no default may make a call fail or change, so one that cannot be sent safely is left to the worker, as with ``submit``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tq.calls.definition import Definition
from tq.calls.identity import JSON_CODEC, identify_value
from tq.serialization.nested_values import children_of
from tq.serialization.set_order import SetOrder, ordering_sets
from tq.util.credential_fields import has_credential


class Defaults:
    """A function's default arguments, by parameter name.

    Attributes:
        forms: The JSON form of each default that has one.
        encodable: The defaults that match their type hints, except None, which a decorator may replace.
        sent: The defaults that are added to each task. A credential is left to the worker.
    """

    def __init__(self, definition: Definition) -> None:
        self.forms: dict[str, Any] = {}
        self.encodable: dict[str, Any] = {}
        faithful = {}
        for name, value in definition.parameters.defaults.items():
            hints = definition.hints
            try:
                with ordering_sets(SetOrder.SORTED):
                    self.forms[name] = form = identify_value(value, hints.get(name, Any)).full
                    if value is None:
                        continue
                    JSON_CODEC.encode({name: value}, hints)
                    self.encodable[name] = value
                    content_type, data = definition.codec.encode({name: value}, hints)
                    received = definition.codec.decode(data, content_type, hints)[name]
                    if type(received) is type(value) and received == value and not _is_sentinel(value, form):
                        faithful[name] = value
            except Exception:  # noqa: BLE001, S112 - a default can be any object, so `==` or a codec can raise
                continue
        is_hidden = definition.parameters.is_hidden_by_wrapper
        self.sent = {
            name: value
            for name, value in faithful.items()
            if not is_hidden(name) and not has_credential(name, self.forms[name])
        }


def _is_sentinel(value: Any, form: Any) -> bool:
    """Return whether a value is an object without fields, which only its identity can distinguish."""
    return form == {} and not isinstance(value, Mapping) and not list(children_of(value))
