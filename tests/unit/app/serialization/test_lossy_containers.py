"""The check for repeated keys only warns, whatever a mapping's methods do."""

import pytest

from tq import App

app = App()


@app.task
def untyped(options: dict) -> None: ...


@app.task
def typed(options: dict[str, str]) -> None: ...


@pytest.mark.parametrize("task", [untyped, typed])
@pytest.mark.parametrize(
    ("get_list", "is_reported"),
    [
        (lambda value: ["other", value], True),
        (lambda value: value.split(","), False),
        (lambda value: value.missing, False),
        (lambda value: 1 / 0, False),
        (lambda value: None, False),
    ],
)
def test_a_mapping_is_sent_and_its_method_is_called_once(task, get_list, is_reported, caplog):
    calls = []

    class Options(dict):
        def get_list(self, key):
            calls.append(key)
            return get_list(self[key])

    values = {"columns": "id,name", "limit": "10"}
    assert [task.spec(Options(values)).payload for _ in range(2)] == [task.spec(values).payload] * 2
    assert (calls, len(caplog.records)) == (["columns"], is_reported)
