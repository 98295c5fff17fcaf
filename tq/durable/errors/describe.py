"""Writes the details of an error: a JSON tree that the task's codec encodes as one string.

| Node                                                     | Meaning                                                 |
|----------------------------------------------------------|---------------------------------------------------------|
| A JSON scalar                                            | Itself                                                  |
| ``["error", class paths, message, args, attributes]``    | An error. The paths are those of its class and bases.   |
| ``["packed"]``                                           | The same member of the outermost error's packed form    |
| ``["enclosing", depth]``                                 | An error that contains this node                        |
| ``["value", content type, base64]``                      | A value that the codec accepts                          |
| ``["datetime", text]``                                   | A naive datetime, which the default codec rejects       |
| ``["list", items]``, and likewise for other collections  | A built-in collection                                   |
| ``["named", class path, items]``                         | A named tuple                                           |
| ``["dict", pairs]``                                      | A dict                                                  |
| ``["fields", str, repr, dict]``                          | An object in a Stripe response                          |
| ``["str", class path, text, attributes]``                | A string with attributes                                |
| ``["headers", dict, is a mapping]``                      | All of a message's HTTP headers                         |
| ``["some headers", dict]``                               | A selection of them                                     |
| ``["printed", text, node]``                              | A container whose copy would otherwise have other text  |
| ``["text", str, repr, attributes]``                      | Any other object, which becomes a placeholder           |

The attributes of other objects are deliberately not searched, because they often lead to credentials.
"""

import json
from base64 import b64encode
from collections.abc import Mapping
from datetime import datetime
from enum import Enum
from typing import Any, Final

from tq.durable.errors import libraries
from tq.durable.errors.packed import ERROR_BYTES_MAX, PackedError, args_and_attributes, mask_value, stored_text
from tq.durable.errors.stand_ins import Headers, MessageHeaders
from tq.errors import InvalidRequest
from tq.serialization.class_paths import class_path_of, decode, encode
from tq.serialization.codecs import Codec
from tq.serialization.custom_codecs import guarded
from tq.serialization.nested_values import COLLECTIONS

PACKED: Final = ["packed"]
PLAIN_TASK_ERROR: Final = "plain task's error"
"""The outermost node's tag in a stored record whose task received the original error in its first run."""
NODES_MAX: Final = 20_000
DEPTH_MAX: Final = 40
DETAILS_CHARS_MAX: Final = 1024 * 1024


class _TooLarge(Exception):
    """A member of the error exceeds one of the limits."""


def describe_error(codec: Codec, error: BaseException, packed: PackedError) -> list[Any]:
    """Return an error's details as ``[content type, data]``, or an empty list if the packed form has to suffice."""
    try:
        node = _Describer(codec, packed, stored_text(error)).describe_error(error, 0)
        _tag, _paths, _message, args, attributes = node
        if type(error).__module__ == "builtins" and all(each is PACKED for each in (*args, *attributes.values())):
            return []
        content_type, data = guarded(codec).encode(json.dumps(node, separators=(",", ":")), Any)
    except Exception:  # noqa: BLE001  # Reading an error runs the user's code, which must not replace that error.
        return []
    return [content_type, data] if packed.size + len(data) <= ERROR_BYTES_MAX else []


class _Describer:
    """Converts one step's error to nodes."""

    def __init__(self, codec: Codec, packed: PackedError, message: str) -> None:
        self._codec = codec
        self._packed = packed
        self._message = message
        self._nodes_left = NODES_MAX
        self._chars_left = DETAILS_CHARS_MAX
        self._changed_texts = 0  # The number of described values whose copies may print differently.
        # By the `id` of each error that is being described, outermost first: whether its arguments are complete. A
        # reader creates an error from its arguments, so only its attributes can refer back to it.
        self._enclosing: dict[int, bool] = {}

    def describe_error(self, error: BaseException, depth: int) -> list[Any]:
        if id(error) in self._enclosing:
            can_refer = self._enclosing[id(error)]
            return ["enclosing", list(self._enclosing).index(id(error))] if can_refer else self._describe_text(error)
        args, attributes = args_and_attributes(error)
        if isinstance(error, OSError):  # The file names are among the native fields instead.
            args = args[: len(error.args)]
        attributes = libraries.native_fields(error) | attributes
        replacements = libraries.copyable_state(error) | libraries.library_attributes(error, attributes)
        # The outermost error's packed form already takes precedence over an excerpt.
        if depth and "response" in replacements and self._is_serializable(attributes["response"]):
            del replacements["response"]
        attributes |= replacements
        describe = self._describe_member if depth else self._describe_outer_member
        try:
            self._enclosing[id(error)] = False
            arg_nodes = [describe(index, value, depth + 1) for index, value in enumerate(args)]
            self._enclosing[id(error)] = True
            nodes = {stored_text(name): describe(name, value, depth + 1) for name, value in attributes.items()}
        finally:
            del self._enclosing[id(error)]
        if isinstance(error, OSError):
            # These fields are usually the arguments, so they become text wherever an argument does.
            for name, value, node in zip(("errno", "strerror"), args, arg_nodes, strict=False):
                if name in attributes and attributes[name] is value and isinstance(node, str):
                    nodes[name] = node
        paths = [class_path_of(cls) for cls in type(error).__mro__ if issubclass(cls, BaseException)]
        return ["error", paths, stored_text(error) if depth else "", arg_nodes, nodes]

    def _is_serializable(self, value: Any) -> bool:
        try:
            encode(self._codec, mask_value(value))
        except Exception:  # noqa: BLE001  # Custom codecs and values can raise anything.
            return False
        return True

    def _describe_outer_member(self, name: int | str, value: Any, depth: int) -> Any:
        """Describe a member of the outermost error, unless its packed form is exact or is all that can be stored."""
        nodes_left = self._nodes_left
        try:
            is_changed_by_codec = (
                libraries.is_headers(name, value) or libraries.stripe_fields(value) or _has_annotated_string(value)
            )
            if name in self._packed.encoded_members and not is_changed_by_codec:
                return PACKED
            node = self._describe_member(name, value, depth)
            size = len(json.dumps(node))
            if size > self._chars_left:
                raise _TooLarge
        except Exception:  # noqa: BLE001  # The value is too large, or its own methods have failed.
            self._nodes_left = nodes_left // 2  # This limits the total work, and leaves some for the other members.
            return PACKED
        self._chars_left -= size
        return node

    def _describe_member(self, name: int | str, value: Any, depth: int) -> Any:
        """Describe an error's attribute, or its argument if ``name`` is an index."""
        if isinstance(value, libraries.Excerpt):
            attributes = {key: self._describe_member(key, item, depth) for key, item in value.attributes.items()}
            return ["text", stored_text(value.value), None, attributes]
        if isinstance(value, libraries.HeaderExcerpt):
            return ["some headers", value.values]
        if isinstance(value, Headers) or libraries.is_headers(name, value):
            is_mapping = isinstance(value, Mapping) and not isinstance(value, MessageHeaders)
            entries = mask_value({str.__str__(key): value[key] for key in value}, "headers")
            node = ["headers", self._describe(entries, depth), is_mapping]
            return ["printed", stored_text(value), node] if is_mapping else node
        if libraries.stripe_fields(value) is not None:  # Masking it first could turn it into a plain dict.
            return self._describe(value, depth)
        changed_texts = self._changed_texts
        masked = mask_value(value, name)
        node = self._describe(masked, depth)
        if isinstance(node, list) and node[0] == "text":  # The result is the same as from the packed form.
            return stored_text(value) if isinstance(name, int) else ["text", stored_text(value), None, {}]
        if self._changed_texts > changed_texts and isinstance(masked, (dict, *COLLECTIONS)):
            return ["printed", stored_text(masked), node]  # An error's text is often part of a later step's key.
        return node

    def _describe(self, value: Any, depth: int) -> Any:
        self._nodes_left -= 1
        if self._nodes_left < 0 or depth > DEPTH_MAX:
            raise _TooLarge
        cls = type(value)
        if value is None or cls in (str, int, float, bool):
            return value
        if isinstance(value, BaseException):
            return self.describe_error(value, depth)
        if cls is datetime and value.tzinfo is None:
            return ["datetime", value.isoformat()]
        if libraries.is_lazy_text(value):
            return stored_text(value)
        if isinstance(value, str) and _has_annotated_string(value):
            return ["str", class_path_of(cls), str.__str__(value), self._describe(mask_value(vars(value)), depth + 1)]
        if (fields := libraries.stripe_fields(value)) is not None:
            nested = {name: item for name, item in fields.items() if libraries.stripe_fields(item)}
            node = self._describe(mask_value(fields) | nested, depth + 1)  # Nested objects are masked in their turn.
            return ["fields", stored_text(value), stored_text(repr(value)), node]
        if _behaves_like(cls, dict):
            self._changed_texts += cls is not dict
            return ["dict", [[self._describe(each, depth + 1) for each in pair] for pair in value.items()]]
        for base in COLLECTIONS:
            if _behaves_like(cls, base):
                # The order of a set differs between processes.
                self._changed_texts += cls is not base or (base in (set, frozenset) and len(value) > 1)
                items = [self._describe(item, depth + 1) for item in value]
                return ["named", class_path_of(cls), items] if hasattr(cls, "_make") else [base.__name__, items]
        try:
            content_type, data = encode(self._codec, value)
            self._changed_texts += repr(decode(self._codec, content_type, data)) != repr(value)
        except InvalidRequest, TypeError, ValueError:
            return self._describe_text(value)
        return ["value", content_type, b64encode(data).decode()]

    def _describe_text(self, value: Any) -> list[Any]:
        """Describe an object by its ``repr``. Its ``str`` may reveal more, so it is kept only if already stored."""
        text, shown = stored_text(value), stored_text(repr(value))
        return ["text", text if text in shown or text in self._message else shown, shown, {}]


def _behaves_like(cls: type, base: type) -> bool:
    """Return whether ``cls`` is a kind of ``base`` that looks up its items in the same way."""
    return issubclass(cls, base) and all(
        getattr(cls, name, None) is getattr(base, name, None) for name in ("__getitem__", "__getattr__")
    )


def _has_annotated_string(value: Any) -> bool:
    """Return whether a value is or contains a string with attributes, which JSON would drop."""
    if isinstance(value, (list, tuple, dict)):
        return any(map(_has_annotated_string, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, str) and not isinstance(value, Enum) and bool(getattr(value, "__dict__", None))
