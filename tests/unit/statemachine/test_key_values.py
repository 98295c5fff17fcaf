"""The replicated key-value store."""

from __future__ import annotations

from tests.unit.statemachine.driver import Driver
from tq.statemachine import commands as c
from tq.statemachine.commands import NoteAction


def test_key_does_not_collide_with_another_keys_member() -> None:
    driver = Driver()

    def change(action: NoteAction, key: str, body: object) -> object:
        return driver.execute(c.NotesChange([[int(action), key, body, 60_000]]))

    assert change(NoteAction.COUNT, "all", "x") == [1]
    assert change(NoteAction.SET, "all\0y", b"value") == [0]
    assert change(NoteAction.COUNT, "all", "y") == [2]
