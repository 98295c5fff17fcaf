"""The IDs of the tasks that the web UI's forms submit."""

import pytest

from tq import AsyncClient
from tq.web.api.idempotency import deduplicate_form

EARLIER, TOKEN, LATER = (f"01900000-000{ms}-7000-8000-000000000000" for ms in (1, 2, 3))


def derive_id(token: str, action: str = "again") -> str:
    return deduplicate_form(AsyncClient("127.0.0.1:1"), token, action, {}).new_ids(1)[0]


@pytest.mark.parametrize("token", [TOKEN, f"{TOKEN[:15]}1-2-3-4"], ids=["rendered", "restored from the history"])
def test_task_is_listed_at_the_time_of_its_page(token: str) -> None:
    assert EARLIER < derive_id(token) < LATER


@pytest.mark.parametrize("token", [TOKEN, "any text"])
def test_only_a_repeated_form_has_the_same_id(token: str) -> None:
    assert derive_id(token) == derive_id(token)
    assert len({derive_id(token), derive_id(token, "run_cron"), derive_id(f"{token}1")}) == 3
