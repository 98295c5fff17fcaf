"""``tq.proto`` says the same as the operations that it speaks of.

Where a test names a field that is missing, run ``python -m tests.tools.docs.protoset``.
"""

import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass

from tests.tools.docs.protoset import METHODS, SOURCE, compiled, completed, expected_fields, taken, type_of
from tq.errors import InvalidRequest
from tq.limits import BATCH_TASKS_MAX
from tq.web.api import protobuf
from tq.web.api.grpc_server import find_operation, read_arguments
from tq.web.api.routes import OPERATIONS
from tq.web.api.schemas import Array, Base64, Boolean, Integer, Nullable, Number, SingleLine

BY_HTTP_ALONE = {
    "create_key",
    "drain_worker",
    "follow_task",
    "get_cluster",
    "get_history",
    "get_stats",
    "list_audit",
    "list_failures",
    "list_keys",
    "list_problems",
    "list_workers",
    "revoke_key",
    "rotate_key",
    "transfer_leadership",
}
"""Administrative operations, which gRPC does not offer."""
SHARED_FIELDS = {"State": {"has_shared_key"}}
"""Fields that only one of a message's methods sets. Giving it another message would change the generated clients."""


def test_protoset_matches_the_proto_file() -> None:
    assert protobuf.PROTOSET.read_bytes() == compiled(), "run python -m tests.tools.docs.protoset"


def test_each_operation_has_a_grpc_method() -> None:
    served = {find_operation(method.name).name for method in METHODS}
    assert served | BY_HTTP_ALONE == {operation.name for operation in OPERATIONS}
    assert not served & BY_HTTP_ALONE


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_messages_have_the_fields_of_their_operation(method: MethodDescriptor) -> None:
    for message, meant in expected_fields(method):
        expected = set(meant) | SHARED_FIELDS.get(message.name, set())
        assert set(message.fields_by_name) == expected, f"{message.name}: run python -m tests.tools.docs.protoset"
    for message, kinds in taken(method):
        in_bytes = {name for name, kind in kinds.items() if Base64 in (type(kind), type(getattr(kind, "inner", None)))}
        assert {field.name for field in message.fields if field.type == field.TYPE_BYTES} == in_bytes


def test_missing_field_is_added_with_the_next_number() -> None:
    source = SOURCE.read_text(encoding="utf-8")
    assert completed(source) == source
    types = [type_of(kind) for kind in (SingleLine(), Nullable(Integer()), Number(), Boolean(), Array(SingleLine()))]
    assert types == ["optional string", "optional uint32", "optional double", "optional bool", "repeated string"]
    types = [type_of(hint) for hint in (str, str | None, float | None, tuple[int, ...])]
    assert types == ["string", "optional string", "optional double", "repeated uint32"]


def test_the_items_of_a_list_that_is_too_long_are_not_converted() -> None:
    method = next(
        method
        for method in METHODS
        if find_operation(method.name).name == "submit_tasks" and "tasks" in method.input_type.fields_by_name
    )
    request = GetMessageClass(method.input_type)(tasks=[{"type": "t"}] * (BATCH_TASKS_MAX + 1))
    assert not any(protobuf.to_dict(request)["tasks"])
    with pytest.raises(InvalidRequest, match="1,001"):
        read_arguments(find_operation(method.name), request)
