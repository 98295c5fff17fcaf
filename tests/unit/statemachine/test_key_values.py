"""The replicated key-value store."""

from tests.unit.statemachine.driver import Driver
from tq.statemachine import commands as c
from tq.statemachine.commands import KeyValueAction


def test_key_does_not_collide_with_another_keys_member() -> None:
    driver = Driver()

    def change(action: KeyValueAction, key: str, body: object) -> object:
        return driver.execute(c.KeyValuesUpdate([[int(action), key, body, 60_000]]))

    assert change(KeyValueAction.COUNT, "all", "x") == [1]
    assert change(KeyValueAction.SET, "all\0y", b"value") == [0]
    assert change(KeyValueAction.COUNT, "all", "y") == [2]
