"""Entry formats: replaying old logs, the format that each command needs, and rejecting newer formats."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.statemachine.driver import SESSION, START_MS, Driver, id_of
from tq.errors import InvalidRequest, Unsupported
from tq.model import cbor, task_spec
from tq.model.enums import Outcome
from tq.statemachine import commands as c
from tq.statemachine import format_version, log_formats
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.decode import encode
from tq.statemachine.log_formats import DURABLE_FORMAT, FORMAT, SCHEDULED_OPTIONS_FORMAT, WORKFLOW_RULES_FORMAT
from tq.statemachine.views.filters import Filter
from tq.store import keys
from tq.store.tables import Table

QUEUE_SET = c.QueueSet(b"operation-------", "mail", "ana", [["paused", True]])


def format_in(entry: bytes) -> int:
    number: int = cbor.loads(entry)[0]
    return number


def test_entry_uses_lowest_sufficient_format() -> None:
    old = c.Claim(SESSION, 1, [], 1)
    assert format_in(encode_entry(1, [])) == 1
    assert format_in(encode_entry(1, [old])) == 1
    assert format_in(encode_entry(1, [old, QUEUE_SET, old])) == 2


def test_every_format_adds_a_command_option_or_rule() -> None:
    assert (c.QueueSet.SINCE, c.Checkpoint.SINCE, c.NamesForget.SINCE) == (2, 2, 3)
    rules = [format_ for name, format_ in vars(log_formats).items() if name.endswith("_FORMAT")]
    assert max([*(cls.SINCE for cls in c.COMMANDS.values()), *task_spec.PREFERRED_FORMAT.values(), *rules]) == FORMAT


def test_workflow_commands_require_workflow_format() -> None:
    plain, chained = (
        c.Submit([task_spec.encode(task_spec.Spec(id_of(1), "t", b"", depends_on=edges))])
        for edges in ((), ((id_of(2), 0),))
    )
    keyed = c.Submit([task_spec.encode(task_spec.Spec(id_of(1), "t", b"", order_key="o"))])
    delegation = c.Report(SESSION, [[id_of(1), 1, int(Outcome.FOLLOW), [id_of(2), ""]]], 0)
    failed, unmet = (
        c.Report(SESSION, [[id_of(1), 1, int(Outcome.FAIL), [["E", "m", "t"], True, None, *more]]], 0)
        for more in ([], [True])
    )
    for command, minimum_format, expected in (
        (plain, 1, 1),
        (keyed, 3, 3),
        (chained, 3, WORKFLOW_RULES_FORMAT),
        (delegation, 3, WORKFLOW_RULES_FORMAT),
        (failed, 1, 1),
        (unmet, 4, 4),
        (c.SubmitGroups([], []), 3, WORKFLOW_RULES_FORMAT),
        (c.Retry(id_of(1), []), 1, 1),
    ):
        assert (format_version.required_format([command]), format_version.preferred_format([command])) == (
            minimum_format,
            expected,
        )


def test_old_format_rejects_new_commands() -> None:
    """The response must match the old version's, so that an old log still produces the same state."""
    d = Driver(format_=None)
    before = d.digest()
    d.index += 1
    (response,) = d.machine.apply(d.index, cbor.dumps([1, d.now_ms, [cbor.loads(encode(QUEUE_SET))]])).responses
    assert isinstance(response, Unsupported)
    assert d.digest() == before


def test_old_format_rejects_long_filters() -> None:
    d = Driver(format_=None)
    long = c.JobStart(b"operation-------", 1, Filter(worker="w").to_command())
    d.index += 1
    assert format_in(encode_entry(1, [long])) == 2
    (response,) = d.machine.apply(d.index, cbor.dumps([1, d.now_ms, [encode(long)]])).responses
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


@pytest.mark.parametrize("count", [0, 3])
@pytest.mark.parametrize("repeats", [0, 4, 400])
def test_format_depends_on_options_and_not_on_payloads(count: int, repeats: int) -> None:
    spec = task_spec.Spec(id_of(1), "t", bytes(range(256)) * repeats, content_type="application/json")
    plain, ordered = task_spec.encode(spec), task_spec.encode(spec._replace(order_key="a"))
    assert task_spec.format_of([plain] * (count + 1)) == 1
    assert task_spec.format_of([plain] * count + [ordered]) == task_spec.FIRST_FORMAT[task_spec.Option.ORDER_KEY]


def test_option_format_is_independent_of_number_encoding() -> None:
    fields = cbor.dumps([id_of(1), "t", b"", "default", 150, {}])[:-1]
    for number, format_ in task_spec.FIRST_FORMAT.items():
        head = bytes((number,)) if number < 24 else bytes((0x18, number))
        for written in (head, bytes((0x18, number)), bytes((0x19, 0, number)), bytes((0x1A, 0, 0, 0, number))):
            assert task_spec.format_of([fields + b"\xa1" + written + b"\x01"]) == format_, (number, written)
    assert task_spec.format_of([fields + b"\xa1\x01\x61a"]) == 1


def test_commands_declare_the_format_of_the_tasks_and_commands_that_they_contain() -> None:
    task = task_spec.encode(task_spec.Spec(bytes(16), "t", b"", undo_after_ms=0))
    plan = {"expression": "@daily", "task": task}
    schedule, search = c.CronSet(id_of(1), "n", plan, "ana"), c.JobBegin(id_of(1), 0, Filter(payload="x").to_command())
    audited = [c.Audited("ana", "here", cbor.loads(encode(command))) for command in (schedule, search)]
    for command in (c.SubmitGroups([task], []), schedule, c.CronsDeclare(SESSION, [["n", plan]]), *audited):
        assert command.format == 4, command
    assert c.CronSet(id_of(1), "n", {"task": 1}, "ana").format == 3


@pytest.mark.parametrize(("state_format", "task_count"), [(DURABLE_FORMAT, 0), (SCHEDULED_OPTIONS_FORMAT, 1)])
def test_schedule_submits_a_task_whose_options_are_newer_than_the_entry(state_format: int, task_count: int) -> None:
    d = Driver(format_=None)
    task = task_spec.encode(task_spec.Spec(bytes(16), "t", b"", undo_after_ms=0))
    d.execute(c.FormatUpgrade() if state_format == SCHEDULED_OPTIONS_FORMAT else c.FormatRaise())
    d.execute(c.CronSet(id_of(1), "n", {"expression": "@daily", "task": task}, "ana"))
    d.execute(c.CronRun(id_of(2), "n"))
    assert d.txn.count(Table.TASKS) == task_count


def test_group_of_keyed_promises_needs_the_format_that_compares_their_order() -> None:
    for member, expected in ((id_of(2), [3, 5]), (b"prom" + bytes(12), [6, 6])):
        groups = [[id_of(1), "group", None, [member], []]]
        assert [c.SubmitGroups([], groups).format, c.SubmitScoped([], True, ["*"], groups).format] == expected


def test_format_is_checked_without_assertions() -> None:
    program = "from tq.statemachine.format_version import check_format; check_format(99, 5)"
    result = subprocess.run([sys.executable, "-O", "-B", "-c", program], capture_output=True, text=True, check=False)
    assert "UnsupportedFormat" in result.stderr
