"""The actors that use named limits, for tasks and for steps. ``checkers/named_limits.py`` checks the resulting log."""

from typing import Any, Final

import attrs

from tq.model.enums import Outcome
from tq.model.manifest import LimitDeclaration, Manifest, TaskDeclaration
from tq.model.named_limits import (
    FIRST_REQUEST,
    PREPAID_CHARGE,
    TASK_CHARGE,
    AcquireOutcome,
    GrantedLimits,
    LimitUse,
    Settlement,
    parse_value,
    uses_to_wire,
)
from tq.model.task_spec import Retry, Spec, encode, parse
from tq.protocol import messages as m
from tq.protocol.grants import GrantRow
from tq.sim.workload.actor import Actor
from tq.sim.workload.session_worker import Run, SessionWorker
from tq.sim.workload.shared import Workload

TYPE: Final = "metered"
QUEUES: Final = ("paid", "free")
LIMITS: Final = {
    "tokens": parse_value("rate", "20/s burst 4"),
    "units": parse_value("rate", "5/s burst 16"),  # Its burst is large enough for prefetching.
    "budget": parse_value("quota", "6/s"),
    "tenant": parse_value("concurrency", 2),  # Tasks use it with a key.
    "calls": parse_value("concurrency", 1),  # Only steps use it.
}
TENANTS: Final = ("ana", "ben")
TASKS_MAX: Final = 40
SLOTS: Final = 3
COST_MAX: Final = 5
VERSIONS: Final = 3


class LimitedSubmitter(Actor):
    """A client that submits tasks with named limits, and sometimes changes a limit as an operator would."""

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._ids: list[bytes] = []

    def act(self) -> None:
        if self.workload.is_draining or self.in_flight > 1:
            return
        if self.chance(5):
            self._change_limit()
        elif self._ids and self.chance(3):
            self.request(_ignore, m.CancelTask, self._ids[-2:], self.random.below(300))
        elif len(self._ids) < TASKS_MAX and self.chance(20):
            specs = [self._new_spec() for _ in range(1 + self.random.below(4))]
            self.request(lambda reply: self._on_submit(specs, reply), m.SubmitTask, list(map(encode, specs)))

    def _on_submit(self, specs: list[Spec], reply: Any) -> None:
        if isinstance(reply, m.SubmitReply):
            self._ids += [spec.id for spec in specs]

    def _new_spec(self) -> Spec:
        below = self.random.below
        tenant = TENANTS[below(len(TENANTS))]
        uses = (LimitUse("budget"), LimitUse("tenant", tenant), LimitUse("tokens", None, 1 + below(COST_MAX)))
        if self.chance(40):  # A short timeout or a scarce limit would prevent prefetching.
            ample = (LimitUse("units", tenant if self.chance(30) else None, 1 + below(2)),)
            return Spec(self.random.bytes(16), TYPE, b"", QUEUES[0], 200, timeout_ms=10_000, limits=ample)
        return Spec(
            self.random.bytes(16),
            TYPE,
            b"",
            QUEUES[below(len(QUEUES))],
            100 + 50 * below(2),
            retry=Retry(3, 100),
            timeout_ms=2_000 if self.chance(50) else None,
            fair_key=tenant if self.chance(30) else None,
            limits=tuple([use for use in uses if self.chance(60)]),
        )

    def _change_limit(self) -> None:
        name, tenant = list(LIMITS)[self.random.below(len(LIMITS))], TENANTS[self.random.below(len(TENANTS))]
        changes = (
            ("tenant", "set", tenant, "concurrency", str(1 + self.random.below(3))),
            ("tenant", "unset", tenant),
            (name, "pause", None, None, None, 1 + self.random.below(500)),
            (name, "resume"),
        )
        self.request(_ignore, m.ChangeLimit, *changes[self.random.below(len(changes))])


@attrs.define
class _Run(Run):
    """An attempt, whose next step uses the request number ``number``."""

    number: int = FIRST_REQUEST


class LimitedWorker(SessionWorker[_Run]):
    """A worker whose steps acquire limits. It corrects costs, pauses limits, and abandons tasks that hold slots."""

    def __init__(self, workload: Workload, name: str) -> None:
        declared = [[limit, str(value.kind), str(value)] for limit, value in LIMITS.items()]
        manifest = _build_manifest(0)
        super().__init__(
            workload, name, [TYPE], QUEUES, SLOTS, limits=declared, manifest=manifest, info={"app": "shop"}
        )

    def act(self) -> None:
        if not self.workload.is_draining and self.chance(1):
            self.redeploy(manifest=_build_manifest(self.random.below(VERSIONS)))
        super().act()

    def choose_free_slots(self) -> int | None:
        return self.random.below(2) if self.chance(70) else None

    def on_grants(self, grants: list[GrantRow]) -> None:
        for grant in grants:
            run = self.runs[grant.fence] = _Run(parse(grant.spec).id, grant.fence)
            granted = GrantedLimits.from_wire(grant.limits or ())
            if granted.prepaid:
                self._settle(run, PREPAID_CHARGE)
            elif not granted.own and self.chance(30):
                self.report(run, Outcome.LIMITED, [uses_to_wire([LimitUse("budget")]), None])
            elif self.chance(5):
                self.report(run, Outcome.UNSTARTED, None)
            else:
                self._continue(run)

    def _continue(self, run: _Run) -> None:
        if self.chance(20 if self.workload.is_draining else 55):
            uses = [LimitUse("calls"), LimitUse("tokens", None, 1 + self.random.below(COST_MAX))]
            self._acquire(run, uses_to_wire(uses[: 1 + self.random.below(2)]))
        elif self.chance(30):
            self._settle(run, TASK_CHARGE)
        elif self.chance(10):
            self.report(run, Outcome.FAIL, [["E", "asked to fail", ""], False, None])
        else:
            self.report(run, Outcome.COMPLETE, ["text/plain", b""])

    def _acquire(self, run: _Run, uses: list[list[Any]]) -> None:
        def on_reply(reply: m.AcquireLimitsReply) -> None:
            if reply.outcome == AcquireOutcome.STALE:
                del self.runs[run.fence]
            elif reply.outcome == AcquireOutcome.GRANTED:
                self.workload.granted_steps.add((run.id, run.fence, run.number))
                self._settle(run, run.number)
            elif self.chance(60):
                self.report(run, Outcome.LIMITED, [[], None])
            elif self.chance(30):
                self._settle(run, run.number)  # This withdraws the request. Otherwise, the run asks again.

        fields = (self.session, run.id, run.fence, run.number, uses, self.random.below(400), self.chance(50), "ask")
        run.request = (on_reply, m.AcquireLimits, fields)

    def _settle(self, run: _Run, number: int) -> None:
        if not self.workload.is_draining and self.chance(8):
            del self.runs[run.fence]  # The lease ends while it holds the charge, as after a crash.
            return
        pause = ["tokens", None, 1 + self.random.below(300)] if self.chance(12) else None
        used = [["tokens", self.random.below(2 * COST_MAX)]] if self.chance(50) else []

        def on_reply(_reply: m.SettleLimitsReply) -> None:
            run.number += 1  # A number is never used again within a lease.
            if number != TASK_CHARGE:
                self._continue(run)
            elif pause is None:
                self.report(run, Outcome.COMPLETE, ["text/plain", b""])
            else:
                self.report(run, Outcome.SNOOZE, 100)

        error = "RateLimitError: 429" if pause else ""
        settlement = Settlement(run.id, run.fence, number, used, self.chance(10), pause, error)
        run.request = (on_reply, m.SettleLimits, (self.session, [settlement.to_wire()]))


def _build_manifest(version: int) -> list[Any]:
    """Return the manifest of one version of the workers' app. Each publishes another timeout."""
    options = encode(Spec(bytes(16), TYPE, b"", QUEUES[0], timeout_ms=2_001 + version))
    limits = [LimitDeclaration(name, value.kind, str(value)) for name, value in LIMITS.items()]
    return Manifest([TaskDeclaration(TYPE, QUEUES[0], options)], limits, publishes_options=True).to_wire({TYPE: 1})


def _ignore(_reply: Any) -> None:
    """Ignore a reply, because the checker reads the outcome from the log."""
