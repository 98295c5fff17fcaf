"""The format in which a broker reports the declarations that an operator should look at."""

from __future__ import annotations

from typing import NotRequired, TypedDict


class DeclarationNote(TypedDict):
    """A conflict between workers, an unenforced limit, a nearly full table, or work that will not run.

    The wire protocol lists the kinds with their fields, under "Manifests".
    """

    kind: str
    name: str
    queues: NotRequired[list[str]]
    values: NotRequired[list[str]]
    age_ms: NotRequired[int]
    used: NotRequired[int]
    maximum: NotRequired[int]
    ids: NotRequired[list[bytes]]
    schedule: NotRequired[str]
