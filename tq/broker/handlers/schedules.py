"""Schedules: one is made, changed, paused, removed or run by hand, and apps declare theirs.

Whether an expression and a time zone mean something is judged here, before the log has them: the machine cannot tell.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Any, Final

import attrs

from tq import limits
from tq.broker.authz import secret_scan
from tq.broker.authz.auditing import Auditor
from tq.broker.authz.queue_filter import check_queues, merge_hidden, scope_operation_id
from tq.broker.core.deferred_replies import ResultCallback, make_responder
from tq.broker.core.periodic import Propose
from tq.broker.core.request_limits import check_batch_bytes
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.errors import Conflict, InvalidRequest, TqError, Unsupported, to_wire
from tq.model import cron
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.statemachine import commands
from tq.statemachine.apply import StateMachine
from tq.statemachine.schedules import crons
from tq.statemachine.schedules.crons import Schedule
from tq.statemachine.schedules.schedule_spec import ScheduleSpec
from tq.store.txn import ReadTxn

COMMAND_BYTES: Final = 1_024
VALIDATED_PER_CHUNK: Final = 20
NAMES_PER_CHUNK: Final = 200
NEXT_RUNS_SHOWN: Final = 3  # of the times to come
ARGUMENTS: Final = {"set": {"plan"}, "remove": set(), "pause": {"reason"}, "resume": set(), "run": set()}


@attrs.frozen(eq=False)
class CronHandlers:
    _replica: Replica
    _propose: Propose
    _auditor: Auditor
    _pending_queues: dict[str, list[str]] = attrs.field(factory=dict)
    """By name, the queues of schedules that are on their way into the log."""

    def change(self, asker: Requester, message: m.SetCron) -> None:
        change, given, name, rid = message.change, message.arguments, message.name, message.rid
        if change not in ARGUMENTS:
            raise Unsupported(f'this broker does not support the schedule operation "{change}"')
        if not given.keys() <= ARGUMENTS[change] | {"by"}:
            allowed = ", ".join(sorted(ARGUMENTS[change] | {"by"}))
            raise InvalidRequest.of("arguments", sorted(given), f"{change} accepts only {allowed}")
        by = asker.principal.name or str(given.get("by") or asker.peer)
        if self._is_hidden(asker, name):
            raise _name_conflict() if change == "set" else crons.not_found(name)
        command, size = _build_command(message, by, asker)

        def reply(_answer: Any, index: int) -> m.Message:
            txn = self._replica.txn
            now = crons.find(txn, name)
            shown = None if now is None else show_cron(txn, now, self._replica.log_time.now_ms())
            return m.SetCronReply(rid, index, shown)

        named = [(name, command.plan)] if isinstance(command, commands.CronSet) else []
        self._reserve_names(
            named,
            lambda done: self._auditor.propose(asker, command, 2, COMMAND_BYTES + size, done),
            make_responder(asker, rid, reply),
        )

    def declare(self, asker: Requester, message: m.DeclareCrons) -> None:
        """One that cannot be taken costs itself alone."""
        self._replica.chunked_replies.reply(asker, message.rid, self._validate_and_propose(asker, message))

    def _validate_and_propose(self, asker: Requester, message: m.DeclareCrons) -> Iterator[None]:
        refused: dict[int, TqError] = {}
        size = 0
        for place, (name, fields) in enumerate(message.crons):
            try:
                secret_scan.check_text([name, fields])
                size += len(_validate_plan(fields, asker).task) + COMMAND_BYTES
            except TqError as error:
                refused[place] = error
            if place % VALIDATED_PER_CHUNK == VALIDATED_PER_CHUNK - 1:
                yield
        for place, (name, _fields) in enumerate(message.crons):  # at last, and at once: see ``_take``
            if place not in refused and self._is_hidden(asker, name):
                refused[place] = _name_conflict()
        check_batch_bytes("crons", size, "schedules")
        taken = [row for place, row in enumerate(message.crons) if place not in refused]

        def reply(answers: Any, index: int) -> m.Message:
            errors = {place: to_wire(error) for place, error in refused.items()}
            return m.DeclareCronsReply(message.rid, index, merge_hidden(answers, errors))

        command = commands.CronsDeclare(message.session, taken)
        self._reserve_names(
            taken,
            lambda done: self._propose(command, 1 + len(taken), size, done),
            make_responder(asker, message.rid, reply),
        )

    def _is_hidden(self, asker: Requester, name: str) -> bool:
        """Whether there is one of this name, or will be in a moment, in a queue that does not exist for who asks."""
        if asker.principal.queues.is_unrestricted:
            return False
        known = crons.find(self._replica.txn, name)
        queues = [*self._pending_queues.get(name, ()), *([] if known is None else [parse(known.plan.task).queue])]
        return bool(asker.principal.queues.find_hidden(queues))

    def _reserve_names(
        self, named: Sequence[Sequence[Any]], propose: Callable[[ResultCallback], object], done: ResultCallback
    ) -> None:
        """named: ``[name, plan]`` each. Two who take a name at the same time must not get past each other."""
        coming = [(name, parse(ScheduleSpec.from_map(fields).task).queue) for name, fields in named]

        def decided(answer: object, index: int = 0) -> None:
            for name, queue in coming:
                self._pending_queues[name].remove(queue)
                if not self._pending_queues[name]:
                    del self._pending_queues[name]
            done(answer, index)

        propose(decided)
        for name, queue in coming:
            self._pending_queues.setdefault(name, []).append(queue)


class CronNameIndex:
    """The names of all schedules in order, so that a page of them costs a page: the store has them by a hash."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._names: Sequence[str] = ()
        self._version: tuple[StateMachine | None, int] = (None, 0)

    def names_after(self, name: str) -> Generator[None, None, Sequence[str]]:
        """Yields after each piece of work: where a schedule has come or gone, they are all looked up again."""
        machine = self._replica.machine
        seen = machine, machine.cron_changes
        if seen != self._version:
            names: list[str] = []
            for one in crons.iter_names(self._replica.txn):
                names.append(one)
                if len(names) % NAMES_PER_CHUNK == 0:
                    yield
            self._names, self._version = sorted(names), seen
        return self._names[bisect_right(self._names, name) :]


def _name_conflict() -> Conflict:
    return Conflict("this name is already used by another schedule. Choose a different name")


def _build_command(message: m.SetCron, by: str, asker: Requester) -> tuple[commands.Command, int]:
    """And what its values weigh."""
    name, given = message.name, message.arguments
    operation = message.operation if message.change == "run" else scope_operation_id(asker, message.operation)
    match message.change:
        case "set":
            plan = given.get("plan")
            if not isinstance(plan, dict):
                raise InvalidRequest.of("plan", plan, "must be a map")
            return commands.CronSet(operation, name, plan, by), len(_validate_plan(plan, asker).task)
        case "remove":
            return commands.CronRemove(operation, name), 0
        case "run":
            return commands.CronRun(operation, name), limits.CRON_TASK_BYTES_MAX
        case change:
            return commands.CronPause(operation, name, by, change == "pause", given.get("reason")), 0


def _validate_plan(fields: Mapping[str, Any], asker: Requester) -> ScheduleSpec:
    """Judged as a whole. Raises what is wrong with it."""
    plan = ScheduleSpec.from_map(fields)
    _run_times(plan)
    for error in secret_scan.check_specs([plan.task]).values():
        raise error
    check_queues(asker, [parse(plan.task).queue])
    return plan


def _run_times(plan: ScheduleSpec) -> cron.Timetable:
    return cron.get_timetable(plan.expression, plan.zone, plan.start_ms, plan.end_ms)


def show_cron(txn: ReadTxn, one: Schedule, now_ms: int) -> dict[str, Any]:
    """``next``: the times to come, as this node reckons them; none while it is paused."""
    return {**crons.to_view(txn, one), "next": list(_next_runs(one, now_ms))}


def _next_runs(one: Schedule, now_ms: int) -> Sequence[int]:
    if one.paused is not None or (one.is_next_known and one.next_ms is None):
        return []
    try:
        times = _run_times(one.plan)
    except InvalidRequest:  # this node has older time zones than the one that took it
        return []
    found = [one.next_ms] if one.is_next_known and one.next_ms is not None else []
    while len(found) < NEXT_RUNS_SHOWN:
        after_ms = times.next_after(found[-1] if found else now_ms)
        if after_ms is None:
            break
        found.append(after_ms)
    return found
