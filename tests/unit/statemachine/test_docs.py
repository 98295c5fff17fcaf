"""docs/reference/lifecycle.md agrees with the state machine."""

from pathlib import Path

import pytest

from tests.tools.docs import state_diagram
from tq import limits
from tq.model.enums import Reason
from tq.statemachine.attempts.history import STALE_ROWS_MAX

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "reference" / "lifecycle.md").read_text()


def test_diagram_matches_transitions() -> None:
    assert state_diagram.drawn(PAGE) == PAGE, "run `make pages`"


def test_every_reason_is_explained() -> None:
    for reason in Reason:
        assert reason is Reason.NONE or f"| `{reason.name.lower()}` |" in PAGE


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("snoozed at most 1,000 times", limits.SNOOZES_MAX == 1_000),
        ("the last 64 rows", limits.HISTORY_ROWS_MAX == 64),
        ("at most 8 rows per task", STALE_ROWS_MAX == 8),
        (
            "holds at most 1,000 tasks, and one claim returns at most 12 MiB",
            (limits.SESSION_TASKS_MAX, limits.GRANT_BYTES_MAX) == (1_000, 12 << 20),
        ),
        (
            "a base of 5 s, a factor of 2, a cap of 1 h",
            (limits.BACKOFF_BASE_MS_DEFAULT, limits.BACKOFF_CAP_MS_DEFAULT) == (5_000, 3_600_000),
        ),
        ("at most 64 KiB in total", limits.ERROR_TEXT_BYTES_MAX == 64 << 10),
        ("the deduplication window (24 h)", limits.TOMBSTONE_KEEP_MS_DEFAULT == limits.DAY_MS),
        ("dead tasks after 30 days", limits.DEAD_KEEP_MS_DEFAULT == 30 * limits.DAY_MS),
    ],
)
def test_documented_numbers_match_code(text: str, value: bool) -> None:
    assert text in " ".join(PAGE.split())
    assert value
