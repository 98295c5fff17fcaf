"""A task's page has a bounded size, whatever the shape of the user data."""

import json

import attrs
import pytest
from markupsafe import Markup

from tests.unit.web.ui.task_page import page
from tq.client.models import Attempt, TaskInfo
from tq.client.operations.steps import StepInfo
from tq.model.task_spec import JSON
from tq.protocol.outcomes import attach_log, build_error
from tq.web.api.steps import SHOWN_MAX, StepTable, build_rows
from tq.web.ui.truncate import ELLIPSIS, ITEM_BYTES_MAX, PAGE_BYTES_MAX, Truncator, to_display_text, to_editable_text

pytestmark = pytest.mark.slow

PAGE_MAX = PAGE_BYTES_MAX + ITEM_BYTES_MAX + 100_000
"""The page's budget, plus the payload's edit form and the markup."""


def nested(depth: int) -> bytes:
    return b"[" * depth + b"]" * depth


SHAPES: dict[str, bytes] = {
    "deep": nested(250),
    "deeper": nested(900),
    "deepest": nested(30_000),
    "wide": json.dumps([0] * 20_000).encode(),
    "wide and deep": b"[" * 60 + json.dumps([0] * 20_000).encode() + b"]" * 60,
    "small things": b"[" + b",".join([b"{}"] * 21_000) + b"]",
    "long": b'"' + b"x" * 10_000_000 + b'"',
    "quotes": json.dumps(["'<&>"] * 9_000).encode(),
    "other letters": json.dumps("\U0001f600" * 15_000, ensure_ascii=False).encode(),
    "half a pair": b'["\\ud800"]',
    "bytes": bytes(range(256)) * 1_000,
}


@pytest.mark.parametrize("shape", SHAPES)
def test_step_results_are_bounded(shape: str) -> None:
    step = StepInfo("1", "step", "think", 1.0, 2.0, "completed", SHAPES[shape], JSON, ("E", "x" * 99_999, "y" * 99_999))
    steps = [attrs.evolve(step, key=str(at), error=None if at % 2 else step.error) for at in range(SHOWN_MAX)]
    assert len(page(StepTable(build_rows(steps, {}, 3.0), 0, False)).encode()) < PAGE_MAX + 200 * SHOWN_MAX


def test_compensated_task_has_no_retry_button() -> None:
    assert ">Retry<" in page()
    assert ">Retry<" not in page(is_undone=True)


def test_task_whose_unique_key_is_held_has_no_retry_button() -> None:
    assert ">Retry<" not in page(is_key_held=True)


def test_step_shows_its_compensation_state() -> None:
    """The compensation u2 was rejected, because another task has its ID."""
    steps = [StepInfo(f"u{n}", "step", "charge", 1.0, 2.0, "completed", undo=f"u{n}") for n in range(1, 6)]
    states = {"u1": "pending", "u2": "pending", "u4": "completed", "u5": "dead"}
    tasks = {id: TaskInfo(id, "refund", "q", state, 150) for id, state in states.items()}
    shown = page(StepTable(build_rows(steps, tasks, 3.0), 0, False))
    assert shown.count("compensation refund is pending") == 1
    assert shown.count("not compensated: this id is taken &lt;") == 1
    assert shown.count("has compensation") == 1
    assert shown.count("compensated by refund<") == 1
    assert shown.count("not compensated: refund is dead") == 1


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("content_type", [JSON, "text/plain"])
def test_payload_and_result_are_bounded(shape: str, content_type: str) -> None:
    data = SHAPES[shape]
    shown = page(payload=data, content_type=content_type, result=data, result_content_type=content_type)
    assert len(shown.encode()) < PAGE_MAX


def test_errors_headers_tags_and_dependencies_are_bounded() -> None:
    error = ("E" * 20_000, "<" * 20_000, '"' * 20_000)
    attempts = [Attempt("failed", n, n, 1.0, 2.0, "w" * 128, error) for n in range(64)]
    shown = page(
        payload=SHAPES["quotes"],
        content_type=JSON,
        error=error,
        history=attempts,
        headers={f"&{n}": "&" * 120 for n in range(64)},
        tags=tuple(f"{n:03}" + "&" * 125 for n in range(32)),
        depends_on=tuple((f"{n:032x}", "success") for n in range(1_000)),
    )
    assert len(shown.encode()) < PAGE_MAX
    assert "and 980 more" in shown


def test_attempt_log_is_separate_from_the_traceback() -> None:
    error = attach_log(build_error("ValueError", "x", "Traceback: …"), ["12:00:00.000 info shop: paid"])
    shown = page(error=tuple(error))
    log = shown.partition("Last log lines")[2].partition("</pre>")[0]
    assert Markup(log[log.index("<pre") :]).striptags() == "12:00:00.000 info shop: paid"
    assert '<summary>Traceback</summary><pre tabindex="0">Traceback: …</pre>' in shown


def test_small_data_is_complete_and_indented() -> None:
    assert to_display_text(b'{"a":[1,"\xc3\xa9"]}', JSON) == '{\n  "a": [\n    1,\n    "é"\n  ]\n}'
    assert to_display_text(b"not json", JSON) == "not json"
    assert to_display_text(nested(250), JSON) == nested(250).decode(), "its indentation would be 60 times as much"
    assert to_display_text(b"\xff\x00", None) is None
    assert Truncator()("a < b") == "a &lt; b"


def test_large_data_is_truncated_and_not_editable() -> None:
    excerpt = Truncator()
    assert excerpt("abc<<<<", 9) == f"abc{ELLIPSIS}"
    assert excerpt("é" * 10, 5) == f"éé{ELLIPSIS}"
    assert to_editable_text(b"x" * ITEM_BYTES_MAX, None) == "x" * ITEM_BYTES_MAX
    assert to_editable_text(b'"' * ITEM_BYTES_MAX, None) is None


@pytest.mark.parametrize(
    ("data", "content_type", "shown"),
    [
        (b'{"a":1}', JSON, '{\n  "a": 1\n}'),
        (b'{"a":1.50}', JSON, '{"a":1.50}'),
        (b'{"a":1,"a":2}', JSON, '{"a":1,"a":2}'),
        (b'["\\u00fc"]', JSON, '[\n  "ü"\n]'),
        (b"{", JSON, "{"),
        (b"a\r\nb\r\n", "text/plain", "a\r\nb\r\n"),
        (b"a\r\nb\n", "text/plain", None),
        (b"\xff", "text/plain", None),
        (b"\x00", None, None),
    ],
)
def test_editable_text_preserves_the_data(data: bytes, content_type: str, shown: str | None) -> None:
    assert to_editable_text(data, content_type) == shown


@pytest.mark.parametrize("code", [*range(0x202A, 0x202F), *range(0x2066, 0x206A)])
def test_directional_overrides_are_escaped_except_in_editable_fields(code: int) -> None:
    text = f"Ana{chr(code)} $1900"
    shown = page(payload=text.encode(), headers={"customer": text}, error=("Error", text, text), tags=(text,))
    display, _tag, editor = shown.partition("<textarea")
    assert chr(code) not in display
    assert display.count(f"Ana\\u{code:x} $1900") == 5
    assert text in editor
