"""Derives minimal logs that depend on a gate (``gates.py``) from the logs that other tests apply.

A test of a current rule becomes a test of the old rule when its entries get the previous format. Such a log is a
*witness* for a gate if the state changes when that gate is removed.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, Final, TypeVar

import attrs
import pytest

from tests.integration.upgrade import gates
from tests.integration.upgrade.gates import CONSTANTS, Gate
from tests.integration.upgrade.golden_logs import Log
from tq.model import cbor
from tq.statemachine.apply import Settings, StateMachine
from tq.statemachine.results import ApplyResult
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore

_ENTRIES_MAX: Final = 400
_DIGEST_EVERY: Final = 6
_T = TypeVar("_T")


def collect(pytest_arguments: list[str]) -> list[Log]:
    """Run tests in this process, and return the start of each log that they apply, smallest first."""
    logs: dict[object, tuple[Sequence[int], list[tuple[int, bytes]]]] = {}  # By transaction.
    apply = StateMachine.apply

    def apply_and_keep(machine: StateMachine, index: int, data: bytes) -> ApplyResult:
        _settings, entries = logs.setdefault(machine._ctx.txn, (attrs.astuple(machine.settings)[:6], []))
        if not entries or (len(entries) < _ENTRIES_MAX and entries[-1][0] < index):
            entries.append((index, bytes(data)))
        return apply(machine, index, data)

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(StateMachine, "apply", apply_and_keep)
        status = pytest.main(["-q", "-W", "ignore::pytest.PytestAssertRewriteWarning", *pytest_arguments])
    assert status == pytest.ExitCode.OK, "the tests must pass"
    distinct = dict.fromkeys([Log(settings, tuple(entries)) for settings, entries in logs.values()])
    return sorted(distinct, key=lambda log: sum([len(data) + 100 for _index, data in log.entries]))


def relabel(log: Log, format_: int) -> Log:
    """Return the log with every entry in ``format_``."""
    return _rewrite(log, lambda _index, entry: [format_, *entry[1:]])


def raise_format(log: Log) -> Log:
    """Return the log with the next format in place of its highest."""
    highest = log.format
    return _rewrite(log, lambda _index, entry: [entry[0] + (entry[0] == highest), *entry[1:]])


def find_witnesses(logs: Sequence[Log], wanted: Sequence[Gate]) -> Iterator[tuple[Gate, Log]]:
    """Yield a minimal witness for each gate that has one in ``logs``, in the last format before the gate's."""
    remaining = list(wanted)
    for source in logs:
        for format_ in sorted({CONSTANTS[gate.constant] - 1 for gate in remaining}):
            candidates = [gate for gate in remaining if CONSTANTS[gate.constant] == format_ + 1]
            log = relabel(source, format_)
            digests, reached = _trace(log, candidates)
            for gate in [gate for gate in candidates if gate in reached]:
                if (length := _count_entries_until_effect(log, gate, digests)) is not None:
                    remaining.remove(gate)
                    yield gate, _minimize(log._replace(entries=log.entries[:length]), gate)


def is_witness(log: Log, gate: Gate) -> bool:
    """Return whether the state at the end of the log depends on the gate."""
    expected = list(_sample_digests(log, len(log.entries)))
    with gates.removed(gate):
        return list(_sample_digests(log, len(log.entries))) != expected


def _trace(log: Log, candidates: list[Gate]) -> tuple[dict[int, bytes], set[Gate]]:
    """Return some of a log's digests, and the gates at which it uses an old rule."""
    reached: set[Gate] = set()

    def note(gate: Gate) -> bool:
        reached.add(gate)
        return True

    with ExitStack() as stack:
        for constant in {gate.constant for gate in candidates}:
            stack.enter_context(gates.intercept(constant, note))
        return dict(_sample_digests(log, _DIGEST_EVERY)), reached


def _count_entries_until_effect(log: Log, gate: Gate, digests: dict[int, bytes]) -> int | None:
    with gates.removed(gate):
        return next((count for count, digest in _sample_digests(log, _DIGEST_EVERY) if digest != digests[count]), None)


def _sample_digests(log: Log, every: int) -> Iterator[tuple[int, bytes]]:
    """Yield ``(number of entries, digest)`` at intervals and at the end. A digest costs more than most entries."""
    txn = MemoryStore().txn
    machine = StateMachine(txn, Settings(*log.settings))
    for count, entry in enumerate(log.entries, 1):
        machine.apply(*entry)
        if count % every == 0 or count == len(log.entries):
            yield count, state_digest(txn)


def _minimize(log: Log, gate: Gate) -> Log:
    """Omit the entries and commands that a witness does not need. Indexes stay, because fences derive from them."""
    log = log._replace(entries=_reduce(log.entries, lambda entries: is_witness(log._replace(entries=entries), gate)))
    positions = [(index, n) for index, data in log.entries for n in range(len(cbor.loads_entry(data)[2]))]

    def keep(kept: list[tuple[int, int]]) -> Log:
        return _rewrite(log, lambda index, entry: [*entry[:2], [entry[2][n] for at, n in kept if at == index]])

    return keep(_reduce(positions, lambda kept: is_witness(keep(kept), gate)))


def _reduce[T](items: Sequence[_T], is_enough: Callable[[list[_T]], bool]) -> list[_T]:
    """Remove ever smaller runs of items, as long as the rest is enough."""
    kept, size = list(items), len(items)
    while size := size // 2:
        for start in reversed(range(0, len(kept), size)):
            if (rest := kept[:start] + kept[start + size :]) and is_enough(rest):
                kept = rest
    return kept


def _rewrite(log: Log, change: Callable[[int, list[Any]], list[Any]]) -> Log:
    entries = [(index, cbor.dumps(change(index, list(cbor.loads_entry(data))))) for index, data in log.entries]
    return log._replace(entries=entries)
