"""Writes docs/internals/protocol.json for authors of clients in other languages. Run ``python -m
tests.tools.docs.protocol_vectors``.

The file lists every message with its number, its fields, and example frames with their values. Bytes appear as
``{"hex": "00ff"}``. Scalar task options that are missing from docs/internals/protocol.md also get a row there.
"""

import json
from pathlib import Path
from typing import Any

import attrs

from tests.unit.protocol.cases import CASES
from tq.model.cbor import loads
from tq.model.task_options import OPAQUE_OPTIONS, SCALAR_OPTIONS, Integer, Text
from tq.protocol.codec import MESSAGES, message_name
from tq.protocol.messages import PROTOCOL_VERSION

FILE = Path(__file__).parents[3] / "docs" / "internals" / "protocol.json"
PAGE = FILE.with_suffix(".md")
EXAMPLE_CHARS_MAX = 1_000


def plain(value: Any) -> Any:
    match value:
        case bytes():
            return {"hex": value.hex()}
        case list() | tuple():
            return [plain(item) for item in value]
        case dict():
            return {key: plain(item) for key, item in value.items()}
    return value


def default_of(field: attrs.Attribute[Any]) -> Any:
    default = field.default
    return default.factory() if isinstance(default, attrs.Factory) else default  # type: ignore[arg-type]


def described() -> dict[str, Any]:
    messages = []
    for number, cls in sorted(MESSAGES.items()):
        fields = [
            {"name": field.name}
            if field.default is attrs.NOTHING
            else {"name": field.name, "default": plain(default_of(field))}
            for field in attrs.fields(cls)
        ]
        frames = ["".join(frame.split()) for message, frame in CASES if type(message) is cls]
        examples = [
            {"frame": frame, "body": plain(loads(bytes.fromhex(frame)[5:]))}
            for frame in frames
            if len(frame) <= EXAMPLE_CHARS_MAX
        ]
        messages.append({"number": f"{number:#04x}", "name": message_name(cls), "fields": fields, "examples": examples})
    return {"version": PROTOCOL_VERSION, "messages": messages}


def text() -> str:
    lines = ["{", f'"version": {PROTOCOL_VERSION},', '"messages": [']
    rows = [json.dumps(message, ensure_ascii=False) for message in described()["messages"]]
    return "\n".join([*lines, ",\n".join(rows), "]", "}", ""])


def completed(page: str) -> str:
    """Return the page with a row for each scalar task option."""
    before, head, after = page.partition("\n| Number | Option | Value | Default |\n")
    table, end, rest = after.partition("\n\n")
    for option, form in SCALAR_OPTIONS.items():
        row = f"| {option.value} | {option.name.lower()} |"
        if row not in table:
            if isinstance(form, Text):
                value_text = f"text of 1 … {form.chars_max:,} characters"
            elif isinstance(form, Integer):
                value_text = f"{form.minimum:,} … {form.maximum:,}"
            else:
                value_text = f"ms ≥ {form.minimum_ms}"
            note = "; `task` of GET_TASK has it, too" if option in OPAQUE_OPTIONS else ""
            table += f"\n{row} {value_text}{note} | none |"
    return "".join([before, head, table, end, rest])


if __name__ == "__main__":
    PAGE.write_text(completed(PAGE.read_text("utf-8")), "utf-8")
    FILE.write_text(text(), "utf-8")
