"""Entry formats: replaying old logs, the format that each command needs, and rejecting newer formats."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.statemachine.driver import SESSION, START_MS, Driver, id_of
from tq.errors import InvalidRequest, Unsupported
from tq.model import cbor, task_spec
from tq.statemachine import commands as c
from tq.statemachine import format_version
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.decode import to_array
from tq.statemachine.log_formats import FORMAT, OLDEST_LIVE
from tq.statemachine.replay_only import DURABLE_FORMAT, SCHEDULED_OPTIONS_FORMAT
from tq.statemachine.views.filters import Filter
from tq.store import keys
from tq.store.tables import Table

QUEUE_SET = c.QueueSet(b"operation-------", "mail", "ana", [["paused", True]])


def format_in(entry: bytes) -> int:
    number: int = cbor.loads(entry)[0]
    return number


def test_new_entry_has_at_least_the_oldest_live_format() -> None:
    for commands in ([], [c.Claim(SESSION, 1, [], 1), QUEUE_SET]):
        assert format_in(encode_entry(1, commands)) == OLDEST_LIVE
    assert format_in(encode_entry(1, [c.FormatUpgrade()])) == FORMAT


def test_command_of_a_later_format_raises_its_entry_even_if_it_is_audited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(c.QueueSet, "SINCE", FORMAT + 1)
    for command in (QUEUE_SET, c.Audited("ana", "here", to_array(QUEUE_SET))):
        assert format_in(encode_entry(1, [c.Claim(SESSION, 1, [], 1), command])) == FORMAT + 1


def test_old_format_rejects_new_commands() -> None:
    """The response must match the old version's, so that an old log still produces the same state."""
    d = Driver(format_=None)
    before = d.digest()
    d.index += 1
    (response,) = d.machine.apply(d.index, cbor.dumps([1, d.now_ms, [to_array(QUEUE_SET)]])).responses
    assert isinstance(response, Unsupported)
    assert d.digest() == before


def test_old_format_rejects_long_filters() -> None:
    d = Driver(format_=None)
    long = c.JobStart(b"operation-------", 1, Filter(worker="w").to_command())
    d.index += 1
    (response,) = d.machine.apply(d.index, cbor.dumps([1, d.now_ms, [cbor.dumps(to_array(long))]])).responses
    assert isinstance(response, InvalidRequest)
    assert d.txn.count(Table.JOBS) == 0
    assert isinstance(d.execute(long), list)


@pytest.mark.parametrize("number", [0, FORMAT + 1, True, "1", None])
def test_an_unknown_format_stops_the_node(number: object) -> None:
    with pytest.raises(AssertionError, match="Upgrade"):
        Driver().machine.apply(9, cbor.dumps([number, START_MS, []]))


def test_state_records_highest_format() -> None:
    d = Driver(format_=None)
    d.submit(1)
    assert d.txn.get(Table.META, keys.FORMAT) is None, "a log without new commands leaves what it always left"
    d.execute(QUEUE_SET)
    assert format_version.load(d.txn) == 2
    d.submit(2)
    d.restart()
    d.submit(3)
    assert format_version.load(d.txn) == 2


def test_newer_state_format_is_rejected() -> None:
    """Such a state comes from a snapshot or a store that a newer version wrote."""
    d = Driver(format_=None)
    format_version.save(d.txn, FORMAT + 1)
    with pytest.raises(AssertionError, match=f"format {FORMAT + 1}.*Upgrade"):
        StateMachine(d.txn)


def test_format_1_log_replays_identically() -> None:
    """The last version that had only format 1 wrote these entries and their digest, so never regenerate them.

    They contain every kind of timer, and every command except SESSION_CLOSE.
    """
    *log, digest = map(bytes.fromhex, (Path(__file__).parent / "log_of_format_1.txt").read_text().split())
    d = Driver(format_=None)
    for index, entry in enumerate(log, d.index + 1):
        assert format_in(entry) == 1
        d.machine.apply(index, entry)
    assert d.digest() == digest
    assert [d.state(n) for n in (4, 6, 8)] == ["completed"] * 3


@pytest.mark.parametrize(("state_format", "task_count"), [(DURABLE_FORMAT, 0), (SCHEDULED_OPTIONS_FORMAT, 1)])
def test_schedule_submits_a_task_whose_options_are_newer_than_the_entry(state_format: int, task_count: int) -> None:
    d = Driver(format_=None)
    task = task_spec.encode(task_spec.Spec(bytes(16), "t", b"", undo_after_ms=0))
    d.execute(c.FormatUpgrade() if state_format == SCHEDULED_OPTIONS_FORMAT else c.FormatRaise())
    d.execute(c.CronSet(id_of(1), "n", {"expression": "@daily", "task": task}, "ana"))
    d.execute(c.CronRun(id_of(2), "n"))
    assert d.txn.count(Table.TASKS) == task_count


def test_format_is_checked_without_assertions() -> None:
    program = "from tq.statemachine.format_version import check_format; check_format(99, 5)"
    result = subprocess.run([sys.executable, "-O", "-B", "-c", program], capture_output=True, text=True, check=False)
    assert "UnsupportedFormat" in result.stderr
