"""Like ``old_logs.py``, but for format 3 and its workflows, whose rules changed in format 4.

``old_workflow_logs_states.txt`` was recorded with:

    PYTHONPATH=<tree of 25ce1269> python tests/simulation/statemachine/old_workflow_logs.py \\
        > old_workflow_logs_states.txt
"""

from typing import Any

import cbor2

from tests.simulation.statemachine.old_logs import (
    DAY_MS,
    OPERATIONS,
    QUEUES,
    SESSIONS,
    TYPES,
    LogGenerator,
    replay_digests,
)

SEEDS = range(16)
RECENT = 40


class WorkflowLogGenerator(LogGenerator):
    """A generator of mostly valid tasks and groups that refer to each other."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._ids: list[bytes] = []
        self._groups: list[bytes] = []

    def entry(self) -> bytes:
        self._time_ms += self.pick(0, 1, 1, 999, 5_000, 60_000, -3_000, DAY_MS // 8)
        return cbor2.dumps([3, self._time_ms, [self.command() for _ in range(1 + self.below(4))]])

    def command(self) -> Any:
        return self.pick(
            self.submit,
            self.submit,
            self.submit_groups,
            self.submit_groups,
            self.submit_groups,
            self.extend_group,
            self.open,
            self.claim,
            self.claim,
            self.claim,
            self.claim,
            self.report,
            self.report,
            self.report,
            self.report,
            self.delegate,
            self.delegate,
            self.lease,
            self.cancel,
            self.advance,
            self.advance,
            self.advance,
            self.retry_or_purge,
            self.retry_or_purge,
            self.job,
            self.step,
            self.settings,
            self.queue,
            self.dependents_step,
        )()

    # ---- tasks and groups -----------------------------------------------------------------------------

    def recent_id(self) -> bytes:
        """Pick a task or group ID, usually a recent one."""
        ids = self._groups if self._groups and self.below(3) == 0 else self._ids
        return ids[-1 - self.below(min(len(ids), self.pick(5, RECENT)))] if ids else bytes(16)

    def new_task(self, before: list[bytes]) -> bytes:
        """Generate a task. ``before`` lists the earlier IDs in the same submission."""
        id = self.new_id()
        options: dict[int, Any] = {1: "application/json"}
        edges: dict[tuple[bytes, int], None] = {}
        for _ in range(self.below(4) if self.below(2) else 0):
            edges[before[-1] if before and self.below(2) else self.recent_id(), self.pick(0, 0, 0, 1, 2)] = None
        if edges:
            options[13] = [list(edge) for edge in edges]
            taken = list(dict.fromkeys([parent for parent, _on in edges]))
            if self.below(2):
                options[19] = [[parent, self.pick("", "x")] for parent in taken]
        elif self.below(6) == 0:
            options[22] = [self.pick("d", "e"), 5_000, self.pick(0, 7_000)]
        elif self.below(6) == 0:
            options[8] = [self.pick("u", "v"), self.pick(0, 1)]
        for number, value in (
            (7, [1, 0, 1_000, 0, 0]),
            (12, self.pick(0, 5_000, 2 * DAY_MS)),
            (5, 60_000),
            (4, DAY_MS),
            (14, "o"),
        ):
            if self.below(2 if number == 7 else 9) == 0:
                options[number] = value
        before.append(id)
        return cbor2.dumps([id, self.pick(*TYPES), b"", self.pick(*QUEUES[:2]), 150, options])

    def submit(self) -> list[Any]:
        new_ids: list[bytes] = []
        specs = [self.new_task(new_ids) for _ in range(1 + self.below(4))]
        self._ids += new_ids
        return [1, specs, self.below(5) == 0]

    def submit_groups(self) -> list[Any]:
        new_ids: list[bytes] = []
        rows: list[list[Any]] = []
        specs = []
        for _ in range(1 + self.below(2)):
            first = len(new_ids)
            specs += [self.new_task(new_ids) for _ in range(self.below(4))]
            members = new_ids[first:]
            steps = [id for id in members if self.below(4) == 0]
            members = [id for id in members if id not in steps]
            if rows and self.below(2):
                members.append(rows[-1][0])
            rows.append([self.new_id(), "g", self.pick(None, None, 60_000), members, steps])
        self._groups += [row[0] for row in rows]
        for row in rows:
            options = {13: [[row[0], self.pick(0, 2)]], 19: [[row[0], "all"]]}
            behind = self.new_id()
            specs.append(cbor2.dumps([behind, self.pick(*TYPES), b"", "default", 150, options]))
            new_ids.append(behind)
        self._ids += new_ids
        return [32, specs, rows, None]

    def extend_group(self) -> list[Any]:
        new_ids: list[bytes] = []
        id, fence, _session = self.grant()
        specs = [self.new_task(new_ids) for _ in range(1 + self.below(2))]
        self._ids += new_ids
        by = self.pick(None, [id, fence])
        return [
            32,
            specs,
            [[self._groups[-1] if self._groups and by is None else id, None, self.pick(None, 60_000), new_ids, []]],
            by,
        ]

    # ---- execution and outcomes -----------------------------------------------------------------------

    def open(self) -> list[Any]:
        return [2, self.pick(*SESSIONS), "w", [*TYPES, " inputs"], QUEUES[:2]]

    def delegate(self) -> list[Any]:
        """Generate a report in which a handler delegates its result to another task."""
        id, fence, session = self.grant()
        return [5, session, [[id, fence, 6, [self.recent_id(), self.pick("", "x")]]], 7]

    def lease(self) -> list[Any]:
        return self.end_session() if self.below(4) == 0 else super().lease()

    def advance(self) -> list[Any]:
        return [9, self.pick(0, 1, 2, 3, 4, 5, 6, 6, 7, 8, 9, 11, 12), self.pick(1, 3, 500, 500), self.below(1 << 32)]

    def cancel(self) -> list[Any]:
        return [8, [self.recent_id()], self.pick(0, 5_000)]

    def retry_or_purge(self) -> list[Any]:
        ids = [self.recent_id() for _ in range(1 + self.below(3))]
        return self.pick([10, self.new_id(), ids, 0], [11, self.new_id(), ids], [31, self.new_id(), ids, 0])

    def job(self) -> list[Any]:
        filter_fields = [None] * 5 + [self.pick(None, None, [4, 8]), None, None, None, None, None, None]
        return [12, self.pick(*OPERATIONS), self.below(2), filter_fields, self.pick(None, 5), 0]

    def dependents_step(self) -> list[Any]:
        return [30]


if __name__ == "__main__":
    for seed in SEEDS:
        print(*replay_digests(seed, WorkflowLogGenerator))
