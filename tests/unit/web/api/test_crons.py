"""Pagination of the schedules page."""

from types import SimpleNamespace
from typing import Any

import pytest

from tq.errors import NotFound
from tq.web.api import crons

NAMES = [f"cron-{n:04}" for n in range(250)]


class Client:
    """A fake client that records its requests."""

    def __init__(self) -> None:
        self.most = 0

    async def crons(self, *, limit: int, after: str) -> list[Any]:
        self.most = max(self.most, limit)
        return [SimpleNamespace(name=name) for name in NAMES if name > after][:limit]

    async def get_cron(self, name: str) -> Any:
        if name not in NAMES:
            raise NotFound(name)
        return SimpleNamespace(name=name)


@pytest.mark.parametrize(
    ("name", "after", "first", "last", "next_"),
    [
        ("", "", 0, 99, "cron-0099"),
        ("", "cron-0099", 100, 199, "cron-0199"),
        ("", "cron-0199", 200, 249, ""),
        ("cron-0100", "", 100, 199, "cron-0199"),
        ("cron-015", "", 150, 249, ""),
        ("cron-0150", "", 150, 249, ""),
    ],
)
async def test_schedules_are_paginated_by_name(name: str, after: str, first: int, last: int, next_: str) -> None:
    client: Any = Client()
    shown = await crons.load_page(SimpleNamespace(client=client), name, after)  # type: ignore[arg-type]
    assert [cron.name for cron in shown["crons"]] == NAMES[first : last + 1]
    assert shown["next"] == next_
    assert client.most <= crons.PAGE_SIZE + 1
