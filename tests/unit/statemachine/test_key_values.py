from __future__ import annotations

from tests.unit.statemachine.driver import Driver
from tq.statemachine import commands as c
from tq.statemachine.commands import Note


def test_no_key_is_taken_for_a_member_of_another() -> None:
    driver = Driver()

    def change(what: Note, key: str, body: object) -> object:
        return driver.do(c.NotesChange([[int(what), key, body, 60_000]]))

    assert change(Note.COUNT, "all", "x") == [1]
    assert change(Note.SET, "all\0y", b"value") == [0]
    assert change(Note.COUNT, "all", "y") == [2]
