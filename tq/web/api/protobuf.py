"""Messages of gRPC, between the documents that operations read and the records that they answer with.

They are known by what ``tq.proto`` compiles to, never by name: a new verb or field is a line there. There is no
generated Python, which would run with some versions of protobuf only.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor, ServiceDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message

from tq import limits
from tq.client.to_json import to_json_value

PROTOSET: Final = Path(__file__).parents[1] / "tq.protoset"
SERVICE: Final = "tq.v1.Tq"
JSON_MESSAGE_TYPES: Final = ("google.protobuf.Struct", "google.protobuf.Value")


def load_service(pool: DescriptorPool) -> ServiceDescriptor:
    """pool: gets all that it needs."""
    for file in FileDescriptorSet.FromString(PROTOSET.read_bytes()).file:
        pool.Add(file)
    return pool.FindServiceByName(SERVICE)


def to_dict(message: Message) -> dict[str, Any]:
    """As JSON would have it, with bytes as they are."""
    found: dict[str, Any] = {}
    for field, value in message.ListFields():
        if isinstance(value, bytes):
            found[f"{field.name}_base64"] = value
        elif field.cpp_type == FieldDescriptor.CPPTYPE_UINT64:
            found[field.name] = str(value)
        elif isinstance(value, Message):
            found[field.name] = to_dict(value)
        elif isinstance(value, Mapping):
            found[field.name] = dict(value)
        elif isinstance(value, (str, int, float)):
            found[field.name] = value
        elif len(value) > limits.BATCH_TASKS_MAX:
            # No list may be this long. ``Many`` rejects it by its length, so the items are not converted.
            found[field.name] = [None] * len(value)
        else:
            found[field.name] = [to_dict(item) if isinstance(item, Message) else item for item in value]
    return found


def fill_message(message: Message, value: Any) -> None:
    """From a record, or from a tuple, whose items are the fields in their order. None: the field is not there."""
    names = [field.name for field in message.DESCRIPTOR.fields]
    given = dict(zip(names, value, strict=False)) if isinstance(value, tuple) else None
    for name in names:
        item = getattr(value, name, None) if given is None else given.get(name)
        if item is None:
            continue
        target = getattr(message, name)
        if isinstance(target, Message) and target.DESCRIPTOR.full_name in JSON_MESSAGE_TYPES:
            json_format.ParseDict(to_json_value(item, _encode_base64), target)
        elif isinstance(target, Message):
            target.SetInParent()
            fill_message(target, item)
        elif isinstance(target, MutableMapping):
            target.update(item)
        elif hasattr(target, "add"):
            for one in item:
                fill_message(target.add(), one)
        elif hasattr(target, "extend"):
            target.extend(item)
        else:
            setattr(message, name, item)


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
