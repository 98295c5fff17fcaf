"""Converts protobuf requests to the dictionaries that operations validate, and their results to protobuf replies.

The conversion follows the descriptors compiled from ``tq.proto``, so a new operation or field needs only a line in that
file. There is no generated Python code, because it would work with only some versions of protobuf.
"""

import base64
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Any, Final

import attrs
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
    """Add tq's descriptors and their dependencies to ``pool``, and return the service."""
    for file in FileDescriptorSet.FromString(PROTOSET.read_bytes()).file:
        pool.Add(file)
    return pool.FindServiceByName(SERVICE)


def to_dict(message: Message) -> dict[str, Any]:
    """Convert a protobuf message to the equivalent JSON object of the HTTP API.

    Bytes fields get the suffix ``_base64`` but are not encoded. Unsigned 64-bit integers become strings, as fencing
    tokens are in JSON.
    """
    fields: dict[str, Any] = {}
    for field, value in message.ListFields():
        if isinstance(value, bytes):
            fields[f"{field.name}_base64"] = value
        elif field.cpp_type == FieldDescriptor.CPPTYPE_UINT64:
            fields[field.name] = str(value)
        elif isinstance(value, Message):
            fields[field.name] = to_dict(value)
        elif isinstance(value, Mapping):
            fields[field.name] = dict(value)
        elif isinstance(value, (str, int, float)):
            fields[field.name] = value
        elif len(value) > limits.BATCH_TASKS_MAX:
            # No list may be this long. The ``Array`` validator rejects it by its length, so the items are not
            # converted.
            fields[field.name] = [None] * len(value)
        else:
            fields[field.name] = [to_dict(item) if isinstance(item, Message) else item for item in value]
    return fields


def fill_message(message: Message, value: Any) -> None:
    """Copy a record's attributes, or a tuple's items in field order, into a protobuf message.

    None leaves a field unset. Nested messages are filled recursively. A repeated field is recognized by its methods:
    one that holds messages has ``add``, and one that holds scalars has only ``extend``.
    """
    names = [field.name for field in message.DESCRIPTOR.fields]
    values_by_name = dict(zip(names, value, strict=False)) if isinstance(value, tuple) else None
    for name in names:
        item = getattr(value, name, None) if values_by_name is None else values_by_name.get(name)
        if item is None:
            continue
        target = getattr(message, name)
        if isinstance(target, Message) and target.DESCRIPTOR.full_name in JSON_MESSAGE_TYPES:
            # These message types hold arbitrary JSON.
            json_format.ParseDict(to_json_value(item, _encode_base64), target)
        elif isinstance(target, Message):
            # Mark the nested message as present, even if all of its fields stay unset.
            target.SetInParent()
            fill_message(target, item)
        elif isinstance(target, MutableMapping):
            for key, element in item.items():
                if attrs.has(type(element)):
                    fill_message(target[key], element)
                else:
                    target[key] = element
        elif hasattr(target, "add"):
            for element in item:
                fill_message(target.add(), element)
        elif hasattr(target, "extend"):
            target.extend(item)
        else:
            setattr(message, name, item)


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
