"""The generated page of defaults and size limits."""

import pytest

from tests.tools.docs import defaults_reference


def test_page_is_up_to_date():
    assert defaults_reference.PAGE.read_text("utf-8") == defaults_reference.render(), "run `make pages`"


@pytest.mark.parametrize(("length_ms", "text"), [(1_000, "1 second"), (90_000, "90 seconds"), (86_400_000, "1 day")])
def test_durations_are_not_rounded(length_ms, text):
    assert defaults_reference.duration(length_ms) == text
