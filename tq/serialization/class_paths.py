"""Serialization of step results and other values whose types are not declared.

Such a value is stored with the path of its class.

A class is looked up only in modules that are already imported, because data stored in a broker must never decide which
code runs.
"""

import sys
from operator import attrgetter
from typing import Any, Final

from tq._stored_paths import MOVED
from tq.errors import InvalidRequest, RemoteError
from tq.serialization.codecs import Codec
from tq.serialization.custom_codecs import ResultDecoder, guarded
from tq.serialization.dropped_fields import passing_on
from tq.serialization.roundtrip import is_remote_stand_in

_TYPE_MARKER: Final = "; type="


def encode(codec: Codec, value: Any, hint: Any = Any) -> tuple[str, bytes]:
    """Serialize a value, and return ``(content type, data)``.

    If the value has no type hint and is not plain JSON, its own class serves as the hint, and the class path is
    appended to the content type. The codec's errors propagate.
    """
    codec = guarded(codec)
    try:
        return codec.encode(value, hint)
    except InvalidRequest:
        cls = RemoteError if is_remote_stand_in(value) else type(value)
        class_path = class_path_of(cls)
        # The class can serve as the hint only if a replay will be able to find it again by its path.
        if hint is not Any or find_class(class_path) is not cls:
            raise
        content_type, data = codec.encode(value, cls)
        return f"{content_type}{_TYPE_MARKER}{class_path}", data


def decode(codec: Codec | ResultDecoder, content_type: str, data: bytes, hint: Any = Any) -> Any:
    """Deserialize a value that ``encode`` serialized. Raises ``InvalidRequest`` if its class cannot be found."""
    content_type, _marker, class_path = content_type.partition(_TYPE_MARKER)
    if class_path and hint is Any:
        hint = find_class(class_path)
        if hint is None:
            raise InvalidRequest(
                f"cannot deserialize a stored step result: its class {class_path} no longer exists, "
                "or its module has not been imported"
            )
    with passing_on():
        return (codec if isinstance(codec, ResultDecoder) else guarded(codec)).decode(data, content_type, hint)


def find_class(class_path: str) -> Any:
    """Return the class at ``module:qualname``, or None if it does not exist or its module is not imported."""
    module, _colon, qualname = class_path.partition(":")
    try:
        candidate = attrgetter(qualname)(sys.modules[MOVED.get(module, module)])
    except KeyError, AttributeError:
        return None
    return candidate if isinstance(candidate, type) else None


def class_path_of(cls: type) -> str:
    """Return ``module:qualname``, the form that step records store."""
    return f"{cls.__module__}:{cls.__qualname__}"
