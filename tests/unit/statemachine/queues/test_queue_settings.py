"""Queue settings: validation, storage, and the index that the hot paths read."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.statemachine.driver import Driver
from tq import limits
from tq.errors import InvalidRequest, Unsupported
from tq.model.enums import State
from tq.model.rates import Rate
from tq.model.task_spec import Retry
from tq.statemachine.queues import queue_settings as q
from tq.statemachine.queues.queue_settings import DEFAULT, Pause, QueueSettings, QueueSettingsIndex, apply_changes

ALL: list[list[Any]] = [
    ["paused", True],
    ["reason", "why"],
    ["max_length", 5],
    ["timeout_ms", 1],
    ["expires_in_ms", 2],
    ["result_ttl_ms", 0],
    ["retry", [3, 1, 2_000, 5, 0]],
    ["finished_keep_ms", 0],
    ["dead_keep_ms", 7],
]


def change(*changes: list[Any], before: QueueSettings = DEFAULT, by: str = "ana", now_ms: int = 9) -> QueueSettings:
    return apply_changes(before, list(changes), by, now_ms)


def test_all_settings_can_be_set_together() -> None:
    settings = change(*ALL)
    assert settings == QueueSettings(Pause("ana", 9, "why"), 5, 1, 2, 0, Retry(3, 1, 2_000, 5, 0), 0, 7)
    view = settings.to_view()
    assert view["paused"] == {"by": "ana", "since_ms": 9, "reason": "why"}
    assert {name: view[name] for name, _ in ALL[2:]} == dict(ALL[2:])
    assert set(view) == {name for name, _ in ALL} - {"reason"}


@pytest.mark.parametrize("name", [name for name, _ in ALL if name != "reason"])
def test_each_setting_can_be_set_and_reset(name: str) -> None:
    others = change(*[pair for pair in ALL if pair[0] != name and (name != "paused" or pair[0] != "reason")])
    assert change([name, None], before=change(*ALL)) == others
    assert change(*[[n, None] for n, _ in ALL], before=change(*ALL)) == DEFAULT


def test_new_pause_replaces_old_unless_identical() -> None:
    first = change(["paused", True], ["reason", "why"])
    assert change(["paused", True], ["reason", "why"], before=first, now_ms=50) == first
    assert change(["paused", True], before=first, now_ms=50).pause == Pause("ana", 50, None)
    assert change(["paused", True], ["reason", "why"], before=first, by="ben", now_ms=50).pause == Pause(
        "ben", 50, "why"
    )
    assert change(["max_length", 1], before=first, by="ben").pause == first.pause
    assert change(["paused", False], before=first) == DEFAULT


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("paused", 1),
        ("max_length", -1),
        ("max_length", True),
        ("max_length", limits.QUEUE_LENGTH_MAX + 1),
        ("max_length", "5"),
        ("timeout_ms", 0),
        ("expires_in_ms", 0),
        ("result_ttl_ms", -1),
        ("finished_keep_ms", limits.DURATION_MS_MAX + 1),
        ("dead_keep_ms", 1.5),
        ("retry", [1]),
        ("retry", [0, 1, 2_000, 5, 0]),
        ("retry", 5),
    ],
)
def test_out_of_range_setting_is_named(name: str, value: Any) -> None:
    with pytest.raises(InvalidRequest) as error:
        change([name, value])
    assert error.value.detail["field"].split(".")[0] == name


@pytest.mark.parametrize("reason", ["", " x", "a\nb", "\x1b[31m", "x" * 501, 5])
def test_pause_reason_must_be_printable(reason: Any) -> None:
    with pytest.raises(InvalidRequest, match="reason"):
        change(["paused", True], ["reason", reason])


def test_reason_requires_pause() -> None:
    for paused in ([], [["paused", False]], [["paused", None]]):
        with pytest.raises(InvalidRequest, match=r"reason is 'why'.*pause"):
            change(*paused, ["reason", "why"])
    assert change(["paused", False], ["reason", None]) == DEFAULT


@pytest.mark.parametrize("name", ["rate", "concurrency", "key_rate"])
def test_newer_setting_is_rejected_in_older_format(name: str) -> None:
    with pytest.raises(Unsupported, match=name) as error:
        apply_changes(DEFAULT, [["max_length", 5], [name, None]], "ana", 9, 2)
    assert error.value.detail == {"field": name}


LIMITS = {"concurrency": 8, "key_concurrency": 1, "rate": "100/s", "key_rate": "5/m burst 2", "wait_max_ms": 60_000}


def test_view_includes_only_limits_that_are_set() -> None:
    settings = change(*[list(pair) for pair in LIMITS.items()])
    assert {name: settings.to_view()[name] for name in LIMITS} == LIMITS
    assert not LIMITS.keys() & DEFAULT.to_view().keys()
    assert change(*[[name, None] for name in LIMITS], before=settings) == DEFAULT


def test_unknown_or_repeated_setting_is_rejected() -> None:
    with pytest.raises(Unsupported, match="'colour'"):
        change(["colour", "red"])
    with pytest.raises(InvalidRequest, match="once"):
        change(["max_length", 5], ["max_length", 6])


settings = st.builds(
    QueueSettings,
    st.none()
    | st.builds(Pause, st.text(min_size=1, max_size=3), st.integers(0, 1 << 48), st.none() | st.text(max_size=3)),
    *[st.none() | st.integers(0, 1 << 40)] * 4,
    st.none() | st.builds(Retry, *[st.integers(0, 1 << 30)] * 5),
    *[st.none() | st.integers(0, 1 << 40)] * 4,
    *[st.none() | st.builds(Rate, *[st.integers(1, 1 << 30)] * 3)] * 2,
    st.none() | st.integers(0, 1 << 40),
)


@given(st.lists(st.tuples(st.integers(0, 3), settings), max_size=6))
def test_settings_survive_restart(steps: list[tuple[int, QueueSettings]]) -> None:
    d = Driver()
    digest = d.digest()
    rules = QueueSettingsIndex(d.txn)
    for number, step_settings in steps:
        rules.put(d.txn, number, step_settings)
        assert rules.get(number) == q.read(d.txn, number) == step_settings
    reloaded = QueueSettingsIndex(d.txn)
    assert reloaded.take_changed_queues() == {
        number for number, step_settings in dict(steps).items() if step_settings != DEFAULT
    }
    assert rules.take_changed_queues() == {number for number, _ in steps}
    assert vars(reloaded) == vars(rules)
    for number in range(4):
        rules.put(d.txn, number, DEFAULT)
    rules.take_changed_queues()
    assert d.digest() == digest
    assert vars(rules) == {
        "paused": {},
        "length_limits": {},
        "with_defaults": {},
        "with_retention": {},
        "limited": {},
        "wait_max_ms": {},
        "fair_ordinals": {},
        "_all": {},
        "_changed_queues": set(),
    }


def test_settings_index_serves_fast_paths() -> None:
    d = Driver()
    rules = QueueSettingsIndex(d.txn)
    rules.put(d.txn, 1, change(["paused", True]))
    rules.put(d.txn, 2, change(["max_length", 5]))
    rules.put(d.txn, 3, change(["retry", [1, 0, 1_000, 0, 0]]))
    rules.put(d.txn, 4, change(["dead_keep_ms", 5]))
    rules.put(d.txn, 5, change(["rate", "1/s"]))
    rules.put(d.txn, 6, change(["concurrency", 1]))
    assert [
        *map(list, (rules.paused, rules.length_limits, rules.with_defaults, rules.with_retention, rules.limited))
    ] == [[1], [2], [3], [4], [5, 6]]
    assert len(rules.length_limits[2][1]) == 9, "three states of three bands"
    assert rules.get(4).retention_ms(State.DEAD) == 5
    assert rules.get(4).retention_ms(State.COMPLETED) is None
