"""A proposer with a fake log, clock and format gate."""

from types import SimpleNamespace
from typing import Any

from tq.broker.leader.pipeline import Pipeline
from tq.broker.leader.proposer import Proposer
from tq.errors import TqError, Unsupported
from tq.model import cbor
from tq.sim.clock import VirtualClock
from tq.statemachine.commands import SessionClose
from tq.statemachine.log_formats import FORMAT


class Log:
    """A fake Raft node that accepts entries and never commits them by itself."""

    def __init__(self) -> None:
        self.is_leader = True
        self.transfer_target: str | None = None
        self.membership = SimpleNamespace(is_only_voter=False)
        self.term = 3
        self.leader_delivery_s = 0.0
        self.entries: list[bytes] = []

    def propose(self, data: bytes) -> tuple[int, int]:
        self.entries.append(data)
        return self.term, 10 + len(self.entries)

    def commands(self, at: int) -> list[Any]:
        format_, time_ms, commands = cbor.loads_entry(self.entries[at])
        assert (format_, time_ms) == (FORMAT, 777)
        return commands


class Time:
    def next_ms(self) -> int:
        return 777


class Gate:
    """A format gate and a guard against old nodes, whose verdicts a test sets."""

    entry_format = supported = FORMAT
    is_open = True

    def format_error(self, format_: int) -> TqError | None:
        return Unsupported("upgrade n2") if format_ > max(self.entry_format, self.supported) else None

    def may_write(self) -> bool:
        return self.is_open


class Rig:
    def __init__(self) -> None:
        self.log = Log()
        self.wakes = 0
        self.gate = Gate()
        self.clock = VirtualClock()
        self.proposer = Proposer(self.log, Time(), self.gate, self.gate, Pipeline(self.clock.monotonic_s), self._wake)
        self.answers: list[tuple[int, object, int]] = []

    def _wake(self) -> None:
        self.wakes += 1

    def give(self, number: int, operations: int = 1, size: int = 10) -> None:
        self.proposer.propose(
            SessionClose(bytes([number % 256]) * 16),
            operations,
            size,
            lambda answer, index: self.answers.append((number, answer, index)),
        )

    def observe_latency(self, latency_ms, entries=1):
        for _ in range(entries):
            self.give(0)
            self.proposer.before_turn()
            self.clock.advance_ms(latency_ms)
            self.proposer.on_applied(3, 10 + len(self.log.entries), [None])
        self.answers.clear()

    def fill_pipeline(self, **command):
        """Queue one command per turn without applying anything, and return how many entries were proposed."""
        before = len(self.log.entries)
        for number in range(40):
            self.give(number, **command)
            self.proposer.before_turn()
        return len(self.log.entries) - before
