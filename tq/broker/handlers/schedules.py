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
from tq.broker.authz.auditing import Auditing
from tq.broker.authz.queue_filter import check_queues, operation_of, put_back
from tq.broker.core.deferred_replies import Decided, replying
from tq.broker.core.periodic import Propose
from tq.broker.core.request_limits import bounded_bytes
from tq.broker.core.requester import Asker
from tq.broker.replica.replica import Replica
from tq.errors import Conflict, InvalidRequest, TqError, Unsupported, to_wire
from tq.model import cron
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.statemachine import commands
from tq.statemachine.apply import Machine
from tq.statemachine.schedules import crons
from tq.statemachine.schedules.crons import Cron
from tq.statemachine.schedules.schedule_spec import Plan
from tq.store.txn import ReadTxn

COMMAND_BYTES: Final = 1_024
JUDGED_PIECE: Final = 20
NAMES_PIECE: Final = 200
SHOWN: Final = 3  # of the times to come
ARGUMENTS: Final = {"set": {"plan"}, "remove": set(), "pause": {"reason"}, "resume": set(), "run": set()}


@attrs.frozen(eq=False)
class CronRequests:
    _replica: Replica
    _propose: Propose
    _auditing: Auditing
    _coming: dict[str, list[str]] = attrs.field(factory=dict)
    """By name, the queues of schedules that are on their way into the log."""

    def change(self, asker: Asker, message: m.SetCron) -> None:
        change, given, name, rid = message.change, message.arguments, message.name, message.rid
        if change not in ARGUMENTS:
            raise Unsupported(f'this broker does not support the schedule operation "{change}"')
        if not given.keys() <= ARGUMENTS[change] | {"by"}:
            allowed = ", ".join(sorted(ARGUMENTS[change] | {"by"}))
            raise InvalidRequest.of("arguments", sorted(given), f"{change} accepts only {allowed}")
        by = asker.principal.name or str(given.get("by") or asker.peer)
        if self._is_hidden(asker, name):
            raise _taken() if change == "set" else crons.missing(name)
        command, size = _command(message, by, asker)

        def reply(_answer: Any, index: int) -> m.Message:
            txn = self._replica.txn
            now = crons.find(txn, name)
            shown = None if now is None else show_cron(txn, now, self._replica.log_time.now_ms())
            return m.SetCronReply(rid, index, shown)

        named = [(name, command.plan)] if isinstance(command, commands.CronSet) else []
        self._take(
            named,
            lambda done: self._auditing.propose(asker, command, 2, COMMAND_BYTES + size, done),
            replying(asker, rid, reply),
        )

    def declare(self, asker: Asker, message: m.DeclareCrons) -> None:
        """One that cannot be taken costs itself alone."""
        self._replica.sliced_answers.answer(asker, message.rid, self._judge_all(asker, message))

    def _judge_all(self, asker: Asker, message: m.DeclareCrons) -> Iterator[None]:
        refused: dict[int, TqError] = {}
        size = 0
        for place, (name, fields) in enumerate(message.crons):
            try:
                secret_scan.check_text([name, fields])
                size += len(_plan(fields, asker).task) + COMMAND_BYTES
            except TqError as error:
                refused[place] = error
            if place % JUDGED_PIECE == JUDGED_PIECE - 1:
                yield
        for place, (name, _fields) in enumerate(message.crons):  # at last, and at once: see ``_take``
            if place not in refused and self._is_hidden(asker, name):
                refused[place] = _taken()
        bounded_bytes("crons", size, "schedules")
        taken = [row for place, row in enumerate(message.crons) if place not in refused]

        def reply(answers: Any, index: int) -> m.Message:
            errors = {place: to_wire(error) for place, error in refused.items()}
            return m.DeclareCronsReply(message.rid, index, put_back(answers, errors))

        command = commands.CronsDeclare(message.session, taken)
        self._take(
            taken, lambda done: self._propose(command, 1 + len(taken), size, done), replying(asker, message.rid, reply)
        )

    def _is_hidden(self, asker: Asker, name: str) -> bool:
        """Whether there is one of this name, or will be in a moment, in a queue that does not exist for who asks."""
        if asker.principal.queues.are_all:
            return False
        known = crons.find(self._replica.txn, name)
        queues = [*self._coming.get(name, ()), *([] if known is None else [parse(known.plan.task).queue])]
        return bool(asker.principal.queues.unseen(queues))

    def _take(self, named: Sequence[Sequence[Any]], propose: Callable[[Decided], object], done: Decided) -> None:
        """named: ``[name, plan]`` each. Two who take a name at the same time must not get past each other."""
        coming = [(name, parse(Plan.of_map(fields).task).queue) for name, fields in named]

        def decided(answer: object, index: int = 0) -> None:
            for name, queue in coming:
                self._coming[name].remove(queue)
                if not self._coming[name]:
                    del self._coming[name]
            done(answer, index)

        propose(decided)
        for name, queue in coming:
            self._coming.setdefault(name, []).append(queue)


class CronNames:
    """The names of all schedules in order, so that a page of them costs a page: the store has them by a hash."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._names: Sequence[str] = ()
        self._seen: tuple[Machine | None, int] = (None, 0)

    def behind(self, name: str) -> Generator[None, None, Sequence[str]]:
        """Yields after each piece of work: where a schedule has come or gone, they are all looked up again."""
        machine = self._replica.machine
        seen = machine, machine.cron_changes
        if seen != self._seen:
            names: list[str] = []
            for one in crons.names(self._replica.txn):
                names.append(one)
                if len(names) % NAMES_PIECE == 0:
                    yield
            self._names, self._seen = sorted(names), seen
        return self._names[bisect_right(self._names, name) :]


def _taken() -> Conflict:
    return Conflict("this name is already used by another schedule. Choose a different name")


def _command(message: m.SetCron, by: str, asker: Asker) -> tuple[commands.Command, int]:
    """And what its values weigh."""
    name, given = message.name, message.arguments
    operation = message.operation if message.change == "run" else operation_of(asker, message.operation)
    match message.change:
        case "set":
            plan = given.get("plan")
            if not isinstance(plan, dict):
                raise InvalidRequest.of("plan", plan, "must be a map")
            return commands.CronSet(operation, name, plan, by), len(_plan(plan, asker).task)
        case "remove":
            return commands.CronRemove(operation, name), 0
        case "run":
            return commands.CronRun(operation, name), limits.CRON_TASK_BYTES_MAX
        case change:
            return commands.CronPause(operation, name, by, change == "pause", given.get("reason")), 0


def _plan(fields: Mapping[str, Any], asker: Asker) -> Plan:
    """Judged as a whole. Raises what is wrong with it."""
    plan = Plan.of_map(fields)
    _times(plan)
    for error in secret_scan.check_specs([plan.task]).values():
        raise error
    check_queues(asker, [parse(plan.task).queue])
    return plan


def _times(plan: Plan) -> cron.Times:
    return cron.times(plan.expression, plan.zone, plan.start_ms, plan.end_ms)


def show_cron(txn: ReadTxn, one: Cron, now_ms: int) -> dict[str, Any]:
    """``next``: the times to come, as this node reckons them; none while it is paused."""
    return {**crons.shown(txn, one), "next": list(_next(one, now_ms))}


def _next(one: Cron, now_ms: int) -> Sequence[int]:
    if one.paused is not None or (one.is_aimed and one.next_ms is None):
        return []
    try:
        times = _times(one.plan)
    except InvalidRequest:  # this node has older time zones than the one that took it
        return []
    found = [one.next_ms] if one.is_aimed and one.next_ms is not None else []
    while len(found) < SHOWN:
        after_ms = times.after(found[-1] if found else now_ms)
        if after_ms is None:
            break
        found.append(after_ms)
    return found
