"""The reference model and the simulator's log checkers each catch mutations of limits, batches, hooks and values."""

import pytest

from tests.simulation.statemachine.harness import START_MS, Harness
from tests.simulation.statemachine.language import ScriptParser, name_id
from tq.limits import FENCE_ORDINALS
from tq.model import cbor, value_record
from tq.model.named_limits import parse_value
from tq.sim.checkers.batches import BatchChecker
from tq.sim.checkers.hooks import HookChecker
from tq.sim.checkers.named_limits import NamedLimitChecker
from tq.sim.checkers.values import ValueChecker, ValueRead
from tq.statemachine import apply
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.attempts import report, values
from tq.statemachine.batches import batch_claim, halving
from tq.statemachine.hooks import hook_submit, trigger
from tq.statemachine.limits import charges
from tq.statemachine.limits.named_limit import NamedLimit
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.tasks import task as t
from tq.statemachine.workflows import inputs
from tq.store.memory import MemoryStore
from tq.store.tables import Table

LIMITS = {
    "slots": parse_value("concurrency", 1),
    "calls": parse_value("rate", "1/s burst 1"),
    "daily": parse_value("quota", "1/d"),
}
DECLARED = 'open w features; limits w slots=concurrency:1 calls="rate:1/s burst 1" daily=quota:1/d'
BATCH = "open w; batches w size=2; submit a | b | c; claim w"
HOOKED = "open w; hooks w echo=cancelled; submit a; cancel a"
CLAIMED = "open w; submit a; claim w"
ALWAYS_OPEN = (NamedLimit, "opens_at_ms", property(lambda _limit: 0))
_to_completed, _gather, _append_steps = report.to_completed, batch_claim.gather, apply._HANDLERS[c.StepsAppend]


def set_in_record(number):
    record = cbor.dumps([6, b"", "", 0, [], {"value": [number, "stage", "text/plain", b""]}])
    return lambda reader: c.StepsAppend([[name_id("a"), reader.fences[name_id("a")], 0, record, None, True]])


def write_unfenced(ctx, id, _fence, value):
    return values.write(ctx, t.unpack(id, ctx.txn.get(Table.TASKS, id)), value)


def publish_repeated_record(ctx, command):
    for id, _fence, _number, record, *_ in command.items:
        write_unfenced(ctx, id, 0, value_record.find_write(record))
    return _append_steps(ctx, command)


MUTATIONS = {
    "a slot is given twice": (
        "exceeded",
        [DECLARED, "submit a limits=slots | b limits=slots; claim w max=2"],
        ALWAYS_OPEN,
    ),
    "a rate is exceeded": (
        "exceeded",
        [DECLARED, "submit a limits=calls | b limits=calls; claim w max=2"],
        ALWAYS_OPEN,
    ),
    "a quota is exceeded by a step": (
        "exceeded",
        [DECLARED, "submit a limits=daily; claim w; acquire a limits=daily"],
        ALWAYS_OPEN,
    ),
    "a pause is ignored": (
        "exceeded",
        [DECLARED, "limit pause calls for=1s; submit a limits=calls; claim w"],
        ALWAYS_OPEN,
    ),
    "a crash loses a slot": (
        "slot",
        [DECLARED, "submit a; claim w; acquire a limits=slots; leases-expire a"],
        (charges, "end_lease", lambda *_: None),
    ),
    "a batch is too large": (
        "batch",
        [BATCH],
        (batch_claim, "gather", lambda txn, key, rule: _gather(txn, key, rule._replace(size=3))),
    ),
    "a shared failure kills its items": (
        "batch",
        [BATCH, "fail a permanent shared"],
        (halving, "can_halve", lambda _task: False),
    ),
    "an item gets another result": (
        "batch",
        [BATCH, "complete a"],
        (report, "to_completed", lambda ctx, task, event, _result: _to_completed(ctx, task, event, ["t", b"other"])),
    ),
    "a hook is not triggered": ("hook", [HOOKED, "advance hook"], (trigger, "find_template", lambda *_: None)),
    "a hook is not submitted": ("hook", [HOOKED, "advance hook"], (hook_submit, "submit_hook", lambda *_: True)),
    "a watched task is purged early": (
        "hook",
        [HOOKED, "advance hook; purge a"],
        (inputs, "find_direct_blocker", lambda *_: None),
    ),
    "a stale attempt sets a value": (
        "value",
        [CLAIMED, "leases-expire a; set a value=stage"],
        (values, "_set_value", write_unfenced),
    ),
    "a delayed write replaces a newer one": (
        "value",
        [CLAIMED, "set a value=stage number=2; set a value=stage number=1"],
        (
            values,
            "read_directory",
            lambda txn, task, read=values.read_directory: [entry._replace(number=0) for entry in read(txn, task)],
        ),
    ),
}


def commands(lines, reader):
    """Yield the command of each entry. A line is a function, or commands in the script language with ``;`` between."""
    for line in lines:
        for part in [line] if callable(line) else line.split("; "):
            yield part(reader) if callable(part) else reader.parse_command(part)


def run_model(lines):
    harness, reader = Harness(), ScriptParser(START_MS)
    for command in commands(lines, reader):
        reader.record_grants(harness.apply([command]).granted)
    harness.check()


def run_checkers(lines):
    """Return the rules that the checkers report, and the checkers of limits and values."""
    store, reader = MemoryStore(), ScriptParser(START_MS)
    machine, violations = StateMachine(store.txn), []
    limits, hooks, stored = NamedLimitChecker(LIMITS), HookChecker("echo", "hook"), ValueChecker()
    checkers = (limits, BatchChecker(2), hooks, stored)
    for index, command in enumerate(commands(lines, reader), 1):
        applied = machine.apply(index, encode_entry(START_MS, [command], FORMAT))
        reader.record_grants(applied.granted)
        violations += [
            one for checker in checkers for one in checker.check_entry([command], applied, machine, store.txn)
        ]
    return {violation.rule for violation in (*violations, *hooks.check_counts())}, limits, stored


@pytest.mark.parametrize("name", MUTATIONS)
def test_mutation_is_caught(name, monkeypatch):
    rule, lines, mutation = MUTATIONS[name]
    run_model(lines)
    assert run_checkers(lines)[0] == set()
    monkeypatch.setattr(*mutation)
    assert run_checkers(lines)[0] == {rule}
    with pytest.raises(AssertionError):
        run_model(lines)


def test_a_repeated_record_must_not_publish_again(monkeypatch):
    lines = [CLAIMED, set_in_record(1), "release a; claim w", set_in_record(2)]
    run_model(lines)
    assert run_checkers(lines)[0] == set()
    monkeypatch.setitem(apply._HANDLERS, c.StepsAppend, publish_repeated_record)
    assert run_checkers(lines)[0] == {"value"}
    with pytest.raises(AssertionError):
        run_model(lines)


def test_replies_that_contradict_the_log_are_reported():
    _, limits, stored = run_checkers([DECLARED, "submit a; claim w; acquire a limits=slots; set a value=stage data=x"])
    id, fence, written = name_id("a"), 4 * FENCE_ORDINALS, {"stage": (6, b"x")}
    assert not list(limits.check_granted([(id, fence, 2)]))
    assert [violation.rule for violation in limits.check_granted([(id, fence, 3)])] == ["charged"]
    assert not list(stored.check_reads([ValueRead(id, 0, 5, {}), ValueRead(id, 6, 6, written)]))
    assert len(list(stored.check_reads([ValueRead(id, 6, 5, {}), ValueRead(id, 0, 6, {})]))) == 2
