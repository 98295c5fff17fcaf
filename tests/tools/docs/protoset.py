"""Keeps ``tq.proto`` consistent with the HTTP operations, and compiles it.

``python -m tests.tools.docs.protoset`` adds each field that an operation has but its message lacks, with the next free
number. It then writes the descriptor set that the server and grpcurl read. Add new operations and message-typed fields
manually.
"""

import tempfile
from collections.abc import Iterator, Sequence, Set
from importlib.resources import files
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

import attrs
from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_tools import protoc

from tq.client.models import Submitted, TaskEvent
from tq.client.operations.streams import Part
from tq.errors import TqError
from tq.web.api import protobuf
from tq.web.api.grpc_server import find_operation
from tq.web.api.operations import BODY
from tq.web.api.schemas import Array, Base64, Nullable, OneOf, Record, SingleLine

SOURCE = protobuf.PROTOSET.with_suffix(".proto")
METHODS: list[MethodDescriptor] = list(protobuf.load_service(DescriptorPool()).methods)
ExpectedFields = Iterator[tuple[Descriptor, dict[str, Any]]]
"""Messages with their expected fields. Each field maps to an HTTP validator or a type hint."""


def compile_to(*options: str) -> None:
    included = files("grpc_tools") / "_proto"
    assert protoc.main(["protoc", f"-I{SOURCE.parent}", f"-I{included}", *options, SOURCE.name]) == 0


def compiled() -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        target = Path(directory, "set")
        compile_to("--include_imports", f"--descriptor_set_out={target}")
        return target.read_bytes()


# ---- expected fields ----


def expected_fields(method: MethodDescriptor) -> ExpectedFields:
    """Yield the expected fields of every message in a method's request and response."""
    yield from taken(method)
    yield from answered(method)


def taken(method: MethodDescriptor) -> ExpectedFields:
    operation = find_operation(method.name)
    kinds: dict[str, Any] = dict(operation.validators)
    if operation.raw_body_parameter is not None:
        kinds |= {operation.raw_body_parameter: Base64(), "content_type": SingleLine()}
    if BODY in kinds:
        kinds = {"tasks": kinds[BODY]} if method.name == "SubmitTasks" else fields_of(kinds[BODY])
    for name, group in operation.groups.items():
        if name in method.input_type.fields_by_name:
            kinds = {n: kind for n, kind in kinds.items() if n not in group} | {name: group}
        else:
            kinds["reset"] = None
    yield from expected_from_validators(method.input_type, kinds)


def expected_from_validators(message: Descriptor, kinds: dict[str, Any]) -> ExpectedFields:
    in_bytes = {name.removesuffix("_base64"): kind for name, kind in kinds.items() if name.endswith("_base64")}
    expected = {name: kind for name, kind in kinds.items() if not name.endswith("_base64")} | in_bytes
    yield message, expected
    for field in message.fields:
        if is_record(field) and field.name in expected:
            yield from expected_from_validators(field.message_type, fields_of(expected[field.name]))


def is_record(field: FieldDescriptor) -> bool:
    kind = field.message_type
    return kind is not None and not kind.GetOptions().map_entry and kind.full_name not in protobuf.JSON_MESSAGE_TYPES


def fields_of(kind: Any) -> dict[str, Any]:
    """Return the fields of the object that a validator accepts, possibly as one of several alternatives."""
    while not isinstance(kind, (Record, dict)):
        kind = (
            kind.validators["object"]
            if isinstance(kind, OneOf)
            else kind.item
            if isinstance(kind, Array)
            else kind.inner
        )
    return kind.validators if isinstance(kind, Record) else kind


def answered(method: MethodDescriptor) -> ExpectedFields:
    return_hint = get_type_hints(find_operation(method.name).handler)["return"]
    if method.name == "SubmitTasks":
        (field,) = method.output_type.fields
        yield from expected_from_hint(field.message_type, Submitted)
    elif method.name == "StreamParts":
        yield from expected_from_hint(method.output_type, Part)
    elif method.server_streaming:
        yield from expected_from_hint(method.output_type, TaskEvent, {"cursor", "gap"}, {"index", "ordinal"})
    else:
        yield from expected_from_hint(method.output_type, return_hint)


LEFT_OUT = {"more", "raw_id", "detail", "task"}
"""Record fields that are specific to the Python client or have no fixed type."""


def expected_from_hint(
    message: Descriptor, hint: Any, added: Set[str] = frozenset(), left_out: Set[str] = frozenset()
) -> ExpectedFields:
    hints: dict[str, Any] = {}
    for record in records_of(hint):
        if issubclass(record, TqError):
            hints |= dict.fromkeys(("code", "message", "retryable"))
        else:
            hints |= get_type_hints(record) | ({"id": str} if hasattr(record, "id") else {})
    if hints:
        included = {name: field_hint for name, field_hint in hints.items() if name not in LEFT_OUT | left_out}
        yield message, dict.fromkeys(added) | included
    for field in message.fields:
        if is_record(field) and field.name in hints and field.message_type is not message:
            yield from expected_from_hint(field.message_type, hints[field.name])


def records_of(hint: Any) -> list[type]:
    """Return the record classes in a type hint, including those in lists and unions. Plain tuples are not compared."""
    if isinstance(hint, type) and (attrs.has(hint) or issubclass(hint, TqError)):
        return [hint]
    return [record for part in get_args(hint) for record in records_of(part)]


# ---- fields that are missing ---------------------------------------------------------------------------------

TYPES = {
    "string": "string",
    "number": "double",
    "integer": "uint32",
    "boolean": "bool",
    str: "string",
    float: "double",
    int: "uint32",
    bool: "bool",
}


def type_of(expected: Any) -> str:
    """Return the protobuf type of a field. Raises ``KeyError`` unless it is a scalar or a list of scalars."""
    if isinstance(expected, Nullable):
        return type_of(expected.inner)
    if isinstance(expected, Array):
        return f"repeated {TYPES[expected.item.schema['type']]}"
    if hasattr(expected, "schema"):
        return f"optional {TYPES[expected.schema['type']]}"
    if get_origin(expected) in (tuple, list):
        return f"repeated {TYPES[get_args(expected)[0]]}"
    kinds = [kind for kind in get_args(expected) if kind is not type(None)]
    return f"optional {TYPES[kinds[0]]}" if kinds else TYPES[expected]


def completed(source: str, methods: Sequence[MethodDescriptor] = METHODS) -> str:
    """Return the text of ``tq.proto`` with the missing fields added."""
    expected_by_message = {
        message.name: (message, expected) for method in methods for message, expected in expected_fields(method)
    }
    for name, (message, expected) in expected_by_message.items():
        missing = [field for field in expected if field not in message.fields_by_name]
        first = max([field.number for field in message.fields], default=0) + 1
        lines = [f"  {type_of(expected[field])} {field} = {number};\n" for number, field in enumerate(missing, first)]
        before, head, rest = source.partition(f"message {name} {{\n")
        fields, end, after = rest.partition("}\n")
        source = "".join([before, head, fields, *lines, end, after])
    return source


if __name__ == "__main__":
    # ``METHODS`` comes from the previous descriptor set, which lacks the methods that were just added.
    protobuf.PROTOSET.write_bytes(compiled())
    current_methods = list(protobuf.load_service(DescriptorPool()).methods)
    SOURCE.write_text(completed(SOURCE.read_text(encoding="utf-8"), current_methods), encoding="utf-8")
    protobuf.PROTOSET.write_bytes(compiled())
