"""The actors for batch tasks, whose items also have a completion hook.

``checkers/batches.py`` and ``checkers/hooks.py`` check the resulting log.
"""

import itertools
from typing import Any, Final

from tq.model.enums import Outcome
from tq.model.hooks import HOOK_STATES
from tq.model.task_spec import Retry, Spec, encode, parse
from tq.protocol import messages as m
from tq.protocol.grants import GrantRow
from tq.sim.workload.actor import Actor
from tq.sim.workload.session_worker import Run, SessionWorker
from tq.sim.workload.shared import Workload

ITEM_TYPE: Final = "item"
QUEUE: Final = "bulk"
BATCH_SIZE: Final = 4
BATCH_WAIT_MS: Final = 300
HOOK: Final = Spec(bytes(16), "notify", b"", QUEUE, retry=Retry(2, 100))
POISON: Final = b"poison"  # The payload of an item that makes its whole batch fail
ITEMS_MAX: Final = 20
SLOTS: Final = 4
ERROR: Final = ["E", "asked to fail", ""]


class ItemSubmitter(Actor):
    """A client that submits, cancels, retries and purges items, and rarely removes their hook."""

    def __init__(self, workload: Workload, name: str, *, may_purge: bool) -> None:
        super().__init__(workload, name)
        self._may_purge = may_purge
        self._ids: list[bytes] = []

    def act(self) -> None:
        if self.workload.is_draining or self.in_flight > 1:
            return
        if len(self._ids) < ITEMS_MAX and self.chance(10):
            specs = [self._new_item() for _ in range(1 + self.random.below(5))]
            self.request(lambda reply: self._on_submit(specs, reply), m.SubmitTask, list(map(encode, specs)))
        elif self._ids and self.chance(8):
            ids, operation = [self._ids[self.random.below(len(self._ids))]], self.random.bytes(16)
            requests: list[tuple[Any, ...]] = [(m.CancelTask, self._ids[-1:], 100), (m.RetryTasks, operation, ids)]
            if self._may_purge:
                requests.append((m.PurgeTasks, operation, ids))
            if len(self._ids) >= ITEMS_MAX // 2 and self.chance(50):
                requests.append((m.Hooks, ITEM_TYPE))
            self.request(lambda _reply: None, *requests[self.random.below(len(requests))])

    def _new_item(self) -> Spec:
        payload, deadline_ms = POISON if self.chance(10) else b"", 500 if self.chance(10) else None
        return Spec(self.random.bytes(16), ITEM_TYPE, payload, QUEUE, retry=Retry(2, 100), deadline_ms=deadline_ms)

    def _on_submit(self, specs: list[Spec], reply: Any) -> None:
        if isinstance(reply, m.SubmitReply):
            self._ids += [spec.id for spec in specs]


class BatchWorker(SessionWorker[Run]):
    """A worker for batches and hooks. It reports each item separately, so that faults fall between them."""

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(
            workload,
            name,
            [ITEM_TYPE, HOOK.type],
            [QUEUE],
            SLOTS,
            hooks=[[ITEM_TYPE, [QUEUE], list(HOOK_STATES), encode(HOOK)]],
            batches=[[ITEM_TYPE, BATCH_SIZE, BATCH_WAIT_MS, []]],
        )

    def on_grants(self, grants: list[GrantRow]) -> None:
        for _first_fence, batch in itertools.groupby(grants, lambda grant: grant.batch or grant.fence):
            specs = {grant.fence: parse(grant.spec) for grant in batch}
            if not self.workload.is_draining and self.chance(10):
                continue  # The leases expire, as after a crash.
            is_poisoned, is_permanent = any(spec.payload == POISON for spec in specs.values()), self.chance(50)
            for fence, spec in specs.items():
                run = self.runs[fence] = Run(spec.id, fence)
                if is_poisoned:
                    self.report(run, Outcome.FAIL, [ERROR, is_permanent, None, None, ["", False], True])
                elif self.chance(15):
                    self.report(run, Outcome.FAIL, [ERROR, is_permanent, None])
                else:
                    self.report(run, Outcome.COMPLETE, ["text/plain", b"%d" % fence])
