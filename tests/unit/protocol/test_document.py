"""Tests that the examples, layouts, codes, options and limits in docs/internals/protocol.md match the code."""

import json
import re
from pathlib import Path

import attrs
import pytest

from tests.tools.docs import protocol_vectors
from tests.unit.broker.rig import BrokerRig
from tq import errors, limits
from tq.errors import ERRORS
from tq.model import task_spec
from tq.model.enums import EventKind, State, SubmitOutcome
from tq.model.task_options import DISPLAYED_FIELDS
from tq.model.views import AttemptView
from tq.protocol import messages as m
from tq.protocol.codec import MESSAGES, decode, message_name
from tq.protocol.connection import BrokerConnection, ClientConnection
from tq.protocol.connection import State as ConnectionState
from tq.protocol.messages import Message
from tq.statemachine.queues.queue_settings import CHECKS, FORMAT_3_SETTINGS, QueueSettings
from tq.statemachine.views.task_view import TASK_FIELDS

DOCUMENT = (Path(__file__).parents[3] / "docs" / "internals" / "protocol.md").read_text()
FLAT = " ".join(DOCUMENT.split())
BLOCKS = re.findall(r"^```(\w*)\n(.*?)^```$", DOCUMENT, re.MULTILINE | re.DOTALL)


def blocks(kind: str) -> list[str]:
    return [text for parsed, text in BLOCKS if parsed == kind]


def test_example_conversation_is_valid() -> None:
    """The receiving side decodes each frame in order. The comment on each frame names its message."""
    (text,) = blocks("conversation")
    ends = {"C": ClientConnection(), "B": BrokerConnection()}
    count = 0
    for remark, side, frame in re.findall(r"^# (.*)\n([CB]) ((?:.*\n)(?:  .*\n)*)", text, re.MULTILINE):
        raw = bytes.fromhex("".join(frame.split()))
        hearer = ends["B" if side == "C" else "C"]
        hearer.receive_data(raw)
        message = hearer.next_event()
        assert isinstance(message, Message)
        assert re.match(rf"{message_name(type(message))}\b", remark), remark
        assert "reply" not in message_name(type(message)) or "reply" in remark
        assert ends[side].send(message) == raw
        count += 1
    assert count == text.count("# ") == 21
    assert ends["C"].state is ends["B"].state is ConnectionState.LEAVING
    assert ends["C"].in_flight == ends["B"].in_flight == 0


def test_example_specs_are_valid() -> None:
    parsed = [task_spec.parse(bytes.fromhex("".join(text.split()))) for text in blocks("spec")]
    plain = parsed[0]
    assert (plain.type, plain.payload) == ("echo", b"hello")
    assert parsed[1:] == [
        plain._replace(queue="mail", priority=200, delay_ms=60_000, idempotency_key="order-7", tags=("eu",))
    ]


def test_example_frames_are_valid() -> None:
    """These requests and replies occur on an open connection. The comment on each frame names its message."""
    (text,) = blocks("frames")
    ends = {"C": ClientConnection(), "B": BrokerConnection()}
    for end in ends.values():
        end.state = ConnectionState.OPEN
    parsed = []
    for remark, side, frame in re.findall(r"^# (.*)\n([CB]) ((?:.*\n)(?:  .*\n)*)", text, re.MULTILINE):
        raw = bytes.fromhex("".join(frame.split()))
        message = decode(raw[4], raw[5:])
        assert re.match(rf"{message_name(type(message))}\b", remark), remark
        assert ("reply" in remark) == (side == "B")
        assert ends[side].send(message) == raw
        hearer = ends["B" if side == "C" else "C"]
        hearer.receive_data(raw)
        assert hearer.next_event() == message
        parsed.append(message)
    assert [type(message) for message in parsed] == [m.SetQueue, m.SetQueueReply] * 2
    assert parsed[1].settings.keys() == QueueSettings().to_view().keys()


def test_queue_settings_match_code() -> None:
    section = FLAT[FLAT.index("### Queue settings") : FLAT.index("### Workers")]
    for name in QueueSettings().to_view():
        assert f"`{name}`" in section
    assert f"1 … {limits.QUEUE_REASON_CHARS_MAX} characters" in section
    assert f"1 … {limits.KEY_CHARS_MAX} characters" in section
    assert limits.QUEUE_LENGTH_MAX == 10**12
    assert "0 … 10¹²" in section
    for name in set(FORMAT_3_SETTINGS) & CHECKS.keys():
        assert f"`{name}`" in section


def test_all_hex_examples_are_checked() -> None:
    assert {kind for kind, _ in BLOCKS} == {"", "conversation", "frames", "spec"}


@pytest.mark.parametrize("cls", MESSAGES.values(), ids=lambda cls: cls.__name__)
def test_layouts_match_code(cls: type[Message]) -> None:
    fields = [field.name + ("" if field.default is attrs.NOTHING else "?") for field in attrs.fields(cls)]
    assert f"`{cls.TYPE:#04x}` {message_name(cls)} `[{', '.join(fields)}]`" in DOCUMENT


def test_documented_messages_exist() -> None:
    described = {int(number, 16) for number in re.findall(r"^`(0x[0-9a-f]{2})` ", DOCUMENT, re.MULTILINE)}
    assert described == set(MESSAGES)


NOT_SENT = {
    *("BATCH_REFUSED", "WAIT_TIMEOUT", "TASK_FAILED", "TASK_CANCELLED", "TASK_EXPIRED", "TASK_SKIPPED"),  # by clients
    *("NOT_IN_HANDLER", "RESOURCE_FAILED"),  # in workers
    *("CONFIG", "DATA_DAMAGED", "STORAGE_FAILED"),  # Raised only when a broker fails to start or stops.
    "WRONG_HOST",  # only over HTTP
}


def test_error_codes_match_code() -> None:
    rows = re.findall(r"^\| ([A-Z_]+) \| (yes|no) \| (\w+) \|", DOCUMENT, re.MULTILINE)
    sent = [(code, "yes" if cls.retryable else "no", cls.fault) for code, cls in ERRORS.items() if code not in NOT_SENT]
    assert rows == sent
    assert len(errors.to_wire(ERRORS["INVALID"]("x"))) == 7


def test_options_match_code() -> None:
    assert protocol_vectors.completed(DOCUMENT) == DOCUMENT, "run python -m tests.tools.docs.protocol_vectors"
    table = DOCUMENT.split("\n| Number | Option |")[1].split("\n\n")[0]
    rows = re.findall(r"^\| (\d+) \| (\w+) \|", table, re.MULTILINE)
    named = [(int(number), name) for number, name in rows]
    assert sorted(named) == sorted((int(option), option.name.lower()) for option in task_spec.Option)
    defaults = task_spec.Spec(b"", "", b"")
    assert f"`{list(defaults.retry)}`" in DOCUMENT
    assert f"`{defaults.content_type}`" in DOCUMENT
    assert f"| {defaults.result_ttl_ms} |" in DOCUMENT
    assert f"| {defaults.priority} |" in DOCUMENT


def test_enums_match_code() -> None:
    assert ", ".join(f"{state.value} {state.name.lower()}" for state in State) in FLAT
    assert ", ".join(f"{kind.value} {kind.name.lower()}" for kind in EventKind) in FLAT
    for outcome in SubmitOutcome:
        assert f"| {outcome.value} {outcome.name.lower()} |" in DOCUMENT
    for names in ([name for name in TASK_FIELDS if name not in DISPLAYED_FIELDS], AttemptView.__annotations__):
        assert ", ".join(f"`{name}`" for name in names) in FLAT


def test_worker_fields_match_code() -> None:
    peer = BrokerRig().connect()
    peer.register()
    (worker,) = peer.call(m.Workers).workers
    assert ", ".join(f"`{name}`" for name in worker) in FLAT


def test_connection_states_match_code() -> None:
    rows = re.findall(r"^\| (\w+) \| .* \|$", DOCUMENT[: DOCUMENT.index("## Frames")], re.MULTILINE)
    assert rows == ["State", *[state.value for state in ConnectionState]]


@pytest.mark.parametrize(
    ("row", "value"),
    [
        ("Payload (bytes)", limits.PAYLOAD_BYTES_MAX),
        ("Result (bytes)", limits.RESULT_BYTES_MAX),
        ("Header names and values per task (bytes)", limits.HEADERS_BYTES_MAX),
        ("Error text before truncation (bytes)", limits.ERROR_TEXT_BYTES_MAX),
        ("Name (characters)", limits.NAME_CHARS_MAX),
        ("Unique or idempotency key (characters)", limits.KEY_CHARS_MAX),
        ("Tags per task", limits.TAGS_MAX),
        ("Tasks, IDs or results per request", limits.BATCH_TASKS_MAX),
        ("Specs or results per request (bytes)", limits.BATCH_BYTES_MAX),
        ("Frame type and body (bytes)", limits.FRAME_BYTES_MAX),
        ("Frame type and body before the HELLO reply (bytes)", limits.FRAME_HELLO_BYTES_MAX),
        ("CBOR nesting depth", limits.CBOR_DEPTH_MAX),
        ("Requests in flight per connection", limits.REQUESTS_IN_FLIGHT_MAX),
        ("Tasks per claim", limits.CLAIM_TASKS_MAX),
        ("Tasks held per session", limits.SESSION_TASKS_MAX),
        ("Task types per session", limits.SESSION_TYPES_MAX),
        ("Queues per session", limits.SESSION_QUEUES_MAX),
        ("CLAIM_TASK wait (ms)", limits.CLAIM_WAIT_MS_MAX),
        ("WAIT_TASK, WAIT_TASKS and GET_VALUES wait (ms)", limits.WAIT_MS_MAX),
        ("Tasks per page", limits.LIST_TASKS_MAX),
        ("Any duration (ms)", limits.DURATION_MS_MAX),
        ("Time to send HELLO (ms)", limits.HELLO_TIMEOUT_MS),
        ("Connection idle time (ms)", limits.IDLE_TIMEOUT_MS),
    ],
)
def test_limits_match_code(row: str, value: int) -> None:
    assert f"| {row} | {value:,} |" in DOCUMENT


def test_vectors_match_code() -> None:
    """docs/internals/protocol.json, for clients in other languages."""
    assert protocol_vectors.FILE.read_text("utf-8") == protocol_vectors.text(), (
        "run python -m tests.tools.docs.protocol_vectors"
    )
    for message in json.loads(protocol_vectors.text())["messages"]:
        assert message["examples"], message["name"]
