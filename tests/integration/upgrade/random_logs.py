"""Generates logs of random commands in any format, labelled as the brokers of that format labelled them."""

import random
from collections.abc import Sequence
from typing import Final

import attrs

from tests.integration.upgrade.golden_logs import Log
from tests.simulation.statemachine.cleanup_generator import CleanupGenerator
from tests.simulation.statemachine.generator import CommandGenerator
from tests.simulation.statemachine.model_formats import lowest_format, needed_format
from tq import limits
from tq.statemachine import commands as c
from tq.statemachine.apply import Settings, StateMachine, encode_entry
from tq.statemachine.results import ApplyResult
from tq.store.memory import MemoryStore

SETTINGS: Final = attrs.astuple(Settings())[:6]  # Every release has these fields.
_TOO_NEW_SHARE: Final = 0.1
_CHECKED_BEFORE_LOGGING: Final = (c.CronSet, c.CronsDeclare, c.JobStart, c.Audited)
"""The commands whose schedule or filter a leader has parsed itself, and which were therefore never too new."""
_AGING_ENTRIES: Final = 10


class _Recorder:
    """A state machine that keeps its log, and omits most of the commands that are too new for its format.

    Some remain, because an old broker logged the options that it did not know, and rejected them when it applied them.
    """

    def __init__(self, seed: int, format_: int) -> None:
        self.txn = MemoryStore().txn
        self.machine = StateMachine(self.txn)
        self.format = format_
        self.entries: list[tuple[int, bytes]] = []
        self._random = random.Random(seed)

    def apply_at(self, now_ms: int, commands: Sequence[c.Command], *, is_restarted: bool = False) -> ApplyResult | None:
        kept = list(filter(self._is_logged, commands))
        if not kept:
            return None
        is_raised = self.machine.format < self.format
        label = self.format if is_raised else min(self.format, lowest_format(kept))
        self.entries.append((len(self.entries) + 1, encode_entry(now_ms, kept, label)))
        return self.machine.apply(*self.entries[-1])

    def _is_logged(self, command: c.Command) -> bool:
        if needed_format(command) <= self.format:
            return True
        return not isinstance(command, _CHECKED_BEFORE_LOGGING) and self._random.random() < _TOO_NEW_SHARE


def generate(seed: int, formats: Sequence[int], entry_count: int) -> Log:
    """Return a log that spends equal parts in each of ``formats``, and ends after the retention periods have passed."""
    recorder = _Recorder(seed, formats[0])
    kind = CleanupGenerator if seed % 4 == 3 else CommandGenerator
    generator = kind(seed, recorder, is_durable=seed % 2 == 1, has_limits=seed % 4 in (1, 2) and formats[-1] >= 6)
    for number in range(entry_count):
        recorder.format = formats[number * len(formats) // entry_count]
        generator.entry()
    for _ in range(_AGING_ENTRIES):
        generator.now_ms += 4 * limits.DAY_MS
        generator.apply(*generator.due(500, is_all=True))
    return Log(SETTINGS, recorder.entries)
