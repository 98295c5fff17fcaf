"""Tests for ``tq stream``."""

import json

import pytest

from tests.unit.cli.fake import ID, FakeClient, run
from tq.client.operations.streams import Part, StreamListener, StreamPage

LISTENER = StreamListener(bytes(16), ("default", ID))
JSON = "application/json"


def client(*pages: list[Part]) -> FakeClient:
    left = [*(StreamPage(parts, None, LISTENER) for parts in pages), StreamPage([], "completed", LISTENER)]
    return FakeClient(streamed=lambda *_: left.pop(0))


@pytest.mark.parametrize(
    ("parts", "shown"),
    [
        ([Part(b'"To "', JSON), Part(b'"Lisbon"', JSON)], "To Lisbon\n"),
        ([Part(b'{"n":1}', JSON), Part(b"\xff", "image/png")], '{"n":1}\nbase64:/w==\n'),
        ([Part(b'"\\u001b[2J"', JSON)], "\\x1b[2J\n"),
        ([], ""),
    ],
)
def test_parts_are_printed_until_the_task_finishes(parts: list[Part], shown: str) -> None:
    result = run(client([], parts[:1], parts[1:]), "stream", ID)
    assert (result.stdout, result.stderr) == (shown, "the task finished: completed\n")


def test_json_output_has_one_part_per_line() -> None:
    result = run(client([Part(b'"a"', JSON)]), "stream", ID, "--output", "json")
    assert json.loads(result.stdout) == {
        "data": {"text": '"a"'},
        "content_type": JSON,
        "offset": None,
        "step_id": None,
        "kind": "part",
    }


def test_stream_resumes_and_reports_markers_on_standard_error() -> None:
    entries = [Part(b'"a"', JSON), Part(b"", "", 9, ID, "restart"), Part(b'"b"', JSON)]
    pages = {7: StreamPage(entries[::2], "completed", LISTENER, entries)}
    result = run(FakeClient(streamed=lambda _id, after: pages[after]), "stream", ID, "--after", "7")
    assert result.stdout == "a\nb\n"
    assert ID in result.stderr
