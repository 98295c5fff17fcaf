"""``tq.proto`` beside what it speaks of, and compiled.

``python -m tests.tools.docs.protoset`` adds the fields that an operation has and its message lacks, with the next
number, and writes what the server reads, and what grpcurl can, too. New operations, and fields that are records, are
written by hand.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Set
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
Meant = Iterator[tuple[Descriptor, dict[str, Any]]]
"""Messages, each with the names of the fields that it should have, and what they are: a kind of HTTP, or a hint."""


def compile_to(*options: str) -> None:
    included = files("grpc_tools") / "_proto"
    assert protoc.main(["protoc", f"-I{SOURCE.parent}", f"-I{included}", *options, SOURCE.name]) == 0


def compiled() -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        target = Path(folder, "set")
        compile_to("--include_imports", f"--descriptor_set_out={target}")
        return target.read_bytes()


# ---- what messages should have -------------------------------------------------------------------------------


def said(method: MethodDescriptor) -> Meant:
    """All that are in a call or its answer."""
    yield from taken(method)
    yield from answered(method)


def taken(method: MethodDescriptor) -> Meant:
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
    yield from of_kinds(method.input_type, kinds)


def of_kinds(message: Descriptor, kinds: dict[str, Any]) -> Meant:
    in_bytes = {name.removesuffix("_base64"): kind for name, kind in kinds.items() if name.endswith("_base64")}
    meant = {name: kind for name, kind in kinds.items() if not name.endswith("_base64")} | in_bytes
    yield message, meant
    for field in message.fields:
        if is_record(field) and field.name in meant:
            yield from of_kinds(field.message_type, fields_of(meant[field.name]))


def is_record(field: FieldDescriptor) -> bool:
    kind = field.message_type
    return kind is not None and not kind.GetOptions().map_entry and kind.full_name not in protobuf.JSON_MESSAGE_TYPES


def fields_of(kind: Any) -> dict[str, Any]:
    """Of the object that it reads, perhaps among others."""
    while not isinstance(kind, (Record, dict)):
        kind = (
            kind.validators["object"]
            if isinstance(kind, OneOf)
            else kind.item
            if isinstance(kind, Array)
            else kind.inner
        )
    return kind.validators if isinstance(kind, Record) else kind


def answered(method: MethodDescriptor) -> Meant:
    answer = get_type_hints(find_operation(method.name).handler)["return"]
    if method.name == "SubmitTasks":
        (field,) = method.output_type.fields
        yield from of_hint(field.message_type, Submitted)
    elif method.name == "StreamParts":
        yield from of_hint(method.output_type, Part)
    elif method.server_streaming:
        yield from of_hint(method.output_type, TaskEvent, {"cursor", "gap"}, {"index", "ordinal"})
    else:
        yield from of_hint(method.output_type, answer)


LEFT_OUT = {"more", "raw_id", "detail", "task"}
"""Of records: what is for this client alone, or can be anything."""


def of_hint(message: Descriptor, hint: Any, added: Set[str] = frozenset(), left_out: Set[str] = frozenset()) -> Meant:
    hints: dict[str, Any] = {}
    for record in records_of(hint):
        if issubclass(record, TqError):
            hints |= dict.fromkeys(("code", "message", "retryable"))
        else:
            hints |= get_type_hints(record) | ({"id": str} if hasattr(record, "id") else {})
    if hints:
        kept = {name: one for name, one in hints.items() if name not in LEFT_OUT | left_out}
        yield message, dict.fromkeys(added) | kept
    for field in message.fields:
        if is_record(field) and field.name in hints:
            yield from of_hint(field.message_type, hints[field.name])


def records_of(hint: Any) -> list[type]:
    """In a list, beside None; a tuple has none, and is compared by nobody."""
    if isinstance(hint, type) and (attrs.has(hint) or issubclass(hint, TqError)):
        return [hint]
    return [record for part in get_args(hint) for record in records_of(part)]


# ---- fields that are missing ---------------------------------------------------------------------------------

TYPES = {
    "string": "string", "number": "double", "integer": "uint32", "boolean": "bool",
    str: "string", float: "double", int: "uint32", bool: "bool",
}  # fmt: skip


def type_of(meant: Any) -> str:
    """Raises KeyError: it is more than one value, or a list of them."""
    if isinstance(meant, Nullable):
        return type_of(meant.inner)
    if isinstance(meant, Array):
        return f"repeated {TYPES[meant.item.schema['type']]}"
    if hasattr(meant, "schema"):
        return f"optional {TYPES[meant.schema['type']]}"
    if get_origin(meant) in (tuple, list):
        return f"repeated {TYPES[get_args(meant)[0]]}"
    kinds = [kind for kind in get_args(meant) if kind is not type(None)]
    return f"optional {TYPES[kinds[0]]}" if kinds else TYPES[meant]


def completed(source: str) -> str:
    """``tq.proto`` with what its messages lack."""
    all_meant = {message.name: (message, meant) for method in METHODS for message, meant in said(method)}
    for name, (message, meant) in all_meant.items():
        missing = [field for field in meant if field not in message.fields_by_name]
        first = max([field.number for field in message.fields], default=0) + 1
        lines = [f"  {type_of(meant[field])} {field} = {number};\n" for number, field in enumerate(missing, first)]
        before, head, rest = source.partition(f"message {name} {{\n")
        fields, end, behind = rest.partition("}\n")
        source = "".join([before, head, fields, *lines, end, behind])
    return source


if __name__ == "__main__":
    SOURCE.write_text(completed(SOURCE.read_text(encoding="utf-8")), encoding="utf-8")
    protobuf.PROTOSET.write_bytes(compiled())
