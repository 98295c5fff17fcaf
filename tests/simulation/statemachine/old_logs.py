"""Generates random logs in formats 1 and 2, with valid and invalid commands, whose resulting states must never change.

For each seed, ``old_logs_states.txt`` has the state digest after each quarter of the log, recorded by the version that
had only those formats. Never regenerate it with a later version: old and new nodes share a cluster, so they must derive
the same state from an old log. For the same reason, the entries are built here without using ``tq``. If you change the
generator, record new digests with:

    PYTHONPATH=<tree of that version> python tests/simulation/statemachine/old_logs.py > old_logs_states.txt
"""

import random
from collections.abc import Callable
from typing import Any

import cbor2
import pytest

from tq import limits
from tq.statemachine.apply import StateMachine
from tq.store.memory import MemoryStore

try:
    from tq.store.digest import state_digest
except ImportError:  # The first release has it in another module
    from tq.store.dump import state_digest  # type: ignore[import-not-found, no-redef]

SEEDS = range(40)
SMALL_BUDGET_SEEDS = range(24, 40)
"""Seeds with a very small reread budget for each entry, and frequent repeated reports."""
ENTRIES = 400
DAY_MS = 86_400_000
IDS = [bytes((n,)) * 16 for n in range(1, 25)]
SESSIONS = [b"session-%d-------" % n for n in range(3)]
OPERATIONS = [b"operation-%d-----" % n for n in range(6)]
QUEUES = ["default", "mail", "ü" * 128, "q4"]
TYPES = ["echo", "t2", "t3"]
LONG_TEXTS = ["E" * 2_000, "é" * 30_000, "frame\n" * 12_000]


class LogGenerator:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._time_ms = 1_700_000_000_000
        self._seqs = dict.fromkeys(SESSIONS, 0)
        self.grants: list[tuple[bytes, int, bytes]] = []
        self._plain_only = seed % 4 == 0  # Mostly exercises the bulk paths
        self._repeats = seed in SMALL_BUDGET_SEEDS
        self._reported: list[Any] = []

    # ---- randomness: only ``random()`` is stable across Python versions -----------------------------

    def below(self, n: int) -> int:
        return int(self._random.random() * n)

    def pick(self, *items: Any) -> Any:
        return items[self.below(len(items))]

    def some(self, items: list[Any], most: int) -> list[Any]:
        return [self.pick(*items) for _ in range(1 + self.below(most))]

    def new_id(self) -> bytes:
        return bytes([self.below(256) for _ in range(16)])

    def rarely(self) -> bool:
        return self.below(25) == 0

    # ---- entries --------------------------------------------------------------------------------------

    def entry(self) -> bytes:
        self._time_ms += self.pick(0, 1, 1, 999, 5_000, 60_000, -3_000, DAY_MS // 4)
        format_ = self.pick(1, 2, 2)
        return cbor2.dumps([format_, self._time_ms, [self.command() for _ in range(1 + self.below(4))]])

    def command(self) -> Any:
        if self._reported and self.below(4) == 0:
            return self._reported
        if self.rarely():
            return self.pick(
                [], [99], None, [1], [17], [18, b"x"], [4, b"short", 1, [], 1], [9, 10, 1, 0], [16, 1, 2, 3, 4]
            )
        make: Callable[[], list[Any]] = self.pick(
            self.submit,
            self.submit,
            self.submit,
            self.submit,
            self.open,
            self.claim,
            self.claim,
            self.claim,
            self.claim,
            self.report,
            self.report,
            self.report,
            self.lease,
            self.end_session,
            self.cancel,
            self.advance,
            self.advance,
            self.retry_or_purge,
            self.retry_or_purge,
            self.job,
            self.step,
            self.queue,
            self.checkpoint,
            self.settings,
        )
        return make()

    def submit(self) -> list[Any]:
        return [1, [self.task() for _ in range(1 + self.below(6))], self.below(5) == 0]

    def task(self) -> bytes:
        fields: list[Any] = [self.pick(*IDS), self.pick(*TYPES), self.pick(b"", b"x", b"y" * 300)]
        if self.below(3):
            fields += [self.pick(*QUEUES), self.pick(150, 150, 0, 99, 100, 255)]
            if self.below(3) == 0 and not self._repeats:
                fields.append({1: "application/json"})
            elif self.below(2) and not self._plain_only:
                fields.append(self.options())
        if self.rarely():
            return self.pick(
                b"", b"\x83", cbor2.dumps(fields)[:-1], cbor2.dumps([b"id", *fields[1:]]), cbor2.dumps(fields) + b"\0"
            )
        return cbor2.dumps(fields)

    def options(self) -> dict[Any, Any]:
        possible = {
            1: self.pick("text/plain", "application/octet-stream", ""),
            2: self.pick(0, 1, 5_000),
            3: self._time_ms + self.pick(-1, 5_000, 60_000),
            4: self.pick(1, 5_000, DAY_MS),
            5: self.pick(1_000, 60_000),
            6: self.pick(1_000, 60_000, DAY_MS),
            7: [
                self.pick(1, 2, 5),
                self.pick(0, 1_000, 5_000),
                self.pick(1_000, 2_000),
                20_000,
                self.pick(0, 200, 1_000),
            ],
            8: [self.pick("u", "v"), self.pick(0, 1)],
            9: self.pick("k", "l", "m"),
            10: self.pick([], ["a", "b"], ["a", "a"]),
            11: self.pick({}, {"h": "v", "a": "w"}),
            12: self.pick(0, 5_000, DAY_MS, 2 * DAY_MS),
        }
        numbers = self.some(list(possible), 4)
        options = {number: possible[number] for number in numbers}
        if self._repeats:
            options[7] = possible[7]
        if self.rarely():
            options[self.pick(13, 14, 15, 16, 17, 18, 23, 24, 200, -1)] = self.pick("text", 7, [IDS[0]])
        return options

    def open(self) -> list[Any]:
        return [
            2,
            self.pick(*SESSIONS),
            self.pick("w", "w", "wörker"),
            TYPES[: self.pick(1, 3, 3)],
            QUEUES[: self.pick(2, 4, 4)],
        ]

    def claim(self) -> list[Any]:
        session = self.pick(*SESSIONS)
        seq = self._seqs[session] = max(0, self._seqs[session] + self.pick(1, 1, 1, 1, 0, -1))
        return [4, session, seq, self.pick([], [], ["mail", "default"], ["nowhere"], QUEUES), self.pick(1, 2, 5, 30)]

    def grant(self) -> tuple[bytes, int, bytes]:
        """Pick a grant, usually a recent one."""
        if not self.grants:
            return IDS[0], 1, SESSIONS[0]
        return self.grants[-1 - self.below(min(len(self.grants), self.pick(4, 8, 100)))]

    def report(self) -> list[Any]:
        items = []
        for _ in range(1 + self.below(5)):
            id, fence, session = self.grant()
            outcome = self.pick(0, 0, 0, 1, 1, 2, 3, 4)
            items.append([id, fence, outcome, self.body(outcome)])
        if self.rarely():
            items.append(self.pick([IDS[0], 1, 9, None], [IDS[0], -1, 0, ["t", b""]], [IDS[0], 1, 1, ["E"]]))
        command = [5, session, items, self.below(1 << 32)]
        if self._repeats:
            self._reported = command
        return command

    def body(self, outcome: int) -> Any:
        if outcome == 0:
            return [self.pick("text/plain", "application/json"), self.pick(b"", b"one", b"two")]
        if outcome == 1:
            error = ["E", self.pick("m", "n"), "t"]
            if self.below(3) == 0:
                error[self.below(3)] = self.pick(*LONG_TEXTS)
            return [error, self.below(5) == 0, self.pick(None, None, 0, 3_000)]
        return self.pick(1, 5_000) if outcome == 3 else None

    def lease(self) -> list[Any]:
        return [6, [list(self.grant()[:2]) for _ in range(1 + self.below(3))]]

    def end_session(self) -> list[Any]:
        return self.pick([3, self.pick(*SESSIONS)], [7, self.some(SESSIONS, 2)], [14, self.pick(*IDS), "cluster"])

    def cancel(self) -> list[Any]:
        return [8, self.some(IDS, 4), self.pick(0, 5_000)]

    def advance(self) -> list[Any]:
        return [9, self.below(10), self.pick(1, 3, 500, 500), self.below(1 << 32)]

    def retry_or_purge(self) -> list[Any]:
        operation = self.new_id() if self.below(4) else self.pick(*OPERATIONS)
        return self.pick([10, operation, self.some(IDS, 5), self.pick(0, 5_000)], [11, operation, self.some(IDS, 5)])

    def job(self) -> list[Any]:
        filter_fields = [
            self.pick(None, None, 8, 4, 5),
            self.pick(None, None, *QUEUES, "no"),
            self.pick(None, None, "t2"),
            self.pick(None, "a"),
            None,
        ]
        if self.below(2) == 0:
            worker, error = self.pick((None, "E"), ("w", None), (SESSIONS[0].hex(), None), ("w", "E"), (None, None))
            filter_fields = [None] * 5 + [
                self.pick(None, [4, 8]),
                self.pick(None, "0"),
                worker,
                error,
                None,
                None,
                self.pick(None, 1),
            ]
        return [12, self.pick(*OPERATIONS), self.below(2), filter_fields, self.pick(None, 1, 5), self.pick(0, 0, 5_000)]

    def step(self) -> list[Any]:
        return [13, self.pick(*OPERATIONS), self.pick(1, 3, 500)]

    def settings(self) -> list[Any]:
        if self.below(4):
            return self.advance()
        return [
            15,
            30_000,
            self.pick(2, 3),
            self.pick(DAY_MS, 60_000, 2 * DAY_MS),
            self.pick(5, 1_000_000),
            30 * DAY_MS,
            DAY_MS,
        ]

    def queue(self) -> list[Any]:
        changes = {
            "paused": self.pick(True, False, False, None),
            "max_length": self.pick(0, 2, 5, None, None, -1),
            "timeout_ms": self.pick(5_000, None),
            "expires_in_ms": self.pick(60_000, None),
            "result_ttl_ms": self.pick(1_000, None),
            "retry": self.pick([2, 1_000, 1_500, 20_000, 1_000], None),
            "finished_keep_ms": self.pick(0, 60_000, None),
            "dead_keep_ms": self.pick(5_000, None),
            "rate": "100/s",
        }
        names = sorted(set(self.some(list(changes), 2)))
        operation = self.new_id()
        return [
            16,
            operation,
            self.pick(*QUEUES, " no name"),
            self.pick("ana", "ben"),
            [[name, changes[name]] for name in names],
        ]

    def checkpoint(self) -> list[Any]:
        items = [[*self.grant()[:2], self.below(4), self.pick(None, b"", b"half")] for _ in range(1 + self.below(3))]
        return [17, items]


def replay_digests(seed: int, kind: type[LogGenerator] = LogGenerator) -> list[str]:
    """Return an abbreviated state digest after each quarter of a generated log."""
    generator, store = kind(seed), MemoryStore()
    machine = StateMachine(store.txn)
    digests = []
    with pytest.MonkeyPatch.context() as patch:
        if seed in SMALL_BUDGET_SEEDS:
            patch.setattr(limits, "ENTRY_READ_BYTES_MAX", 20)
        for index in range(1, ENTRIES + 1):
            generator.grants += machine.apply(index, generator.entry()).granted
            if index % (ENTRIES // 4) == 0:
                digests.append(state_digest(store.txn).hex()[:16])
                machine = StateMachine(store.txn)  # Its in-memory state must be derivable from the store
    return digests


if __name__ == "__main__":
    for seed in SEEDS:
        print(*replay_digests(seed))
