"""The task that the broker builds from a hook's template."""

from typing import Any
from uuid import UUID

import pytest

from tq.model.enums import HOOK_HEADER
from tq.model.hooks import build_hook
from tq.model.task_spec import JSON, Spec, encode


@pytest.mark.parametrize("watched", [UUID(int=0), UUID("0190c5a1-7b2e-7f3d-8a4c-5e6f708192ab")], ids=str)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"queue": "hooks", "priority": 7, "timeout_ms": 5_000},
        {"headers": (("a", "first"), ("z", "last"))},
        {"headers": ((HOOK_HEADER, "replaced"),)},
        {"tags": ("0" * 36, "1" * 36), "headers": (("id", str(UUID(int=0))),)},
    ],
)
def test_hook_and_its_encoding_name_the_watched_task(options: dict[str, Any], watched: UUID) -> None:
    template, id = Spec(bytes(16), "hook", b"")._replace(**options), bytes(range(16))
    expected = template._replace(
        id=id,
        payload=f'{{"id":"{watched}"}}'.encode(),
        content_type=JSON,
        headers=tuple(sorted((dict(template.headers) | {HOOK_HEADER: str(watched)}).items())),
        order_key=f"tq-hook:{watched}",
    )
    assert build_hook(encode(template), id, watched.bytes) == (expected, encode(expected))
