"""The reference model for suspended tasks and promises."""

from typing import Any

from tests.simulation.statemachine.model_deadlocks import would_deadlock
from tests.simulation.statemachine.model_key_limits import order_key_of
from tests.simulation.statemachine.model_named_limits import waits_for_step
from tests.simulation.statemachine.model_superseding import is_compensation
from tests.simulation.statemachine.model_unwinding import SETTLED_MARK
from tq import limits
from tq.errors import Conflict, InvalidRequest, InvalidState, NotFound
from tq.model.enums import FAIL, FINAL_STATES, STEP_HEADER, SettleOutcome, State, SubmitOutcome
from tq.model.task_spec import Spec, parse
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model, Task

YEAR_MS = 365 * 86_400_000
EARLY_COMPLETION_KEEP_MS = 30 * 86_400_000


def is_same_promise(known: Spec | None, spec: Spec) -> bool:
    """Return whether two specs are the same promise. The payload and options are ignored."""
    named = None if known is None else (known.promise, known.type, known.queue)
    return spec.promise and named == (True, spec.type, spec.queue)


class Waits:
    def __init__(self, model: Model) -> None:
        self.model = model

    # ---- functions ---------------------------------------------------------------------------------

    def wait(self, task: Task, body: Any) -> None:
        model = self.model
        items, until, is_further, *_more = body
        if task.cancelling:
            self.queue_child_cancellations(task, body, limits.CANCEL_GRACE_MS_DEFAULT)
            model.release(task, "cancelled")
            return
        if would_deadlock(model, task, [id for id, _is_own in items]):
            model.fail(task, "failed", permanent="futile")
            return
        if not is_further and task.attempt >= task.options.retry.attempts_max:
            model.fail(task, "failed")
            return
        model.end_lease(task, None)
        task.released = True
        task.is_settled = task.is_durable and any(more[:1] == [SETTLED_MARK] for more in body[3:4])
        task.attempt -= is_further
        task.awaited = (task.fence, body)
        task.wait_order = model.edges.next_position()
        existing_ids = [id for id, _is_own in items if model.edges.item(id) is not None]
        gone = len(existing_ids) < len(items)
        task.retained_ids = {id for id, _is_own in items if id in task.retained_ids or id in existing_ids}
        for id in existing_ids:
            model.edges.item(id).has_children = True
        task.wake_ids = {id for id in existing_ids if model.edges.item(id).state not in FINAL_STATES}
        task.state, task.reason, task.due = State.WAITING, "asleep", until
        is_due = until is not None and until <= model.time
        if gone or is_due or len(task.wake_ids) < len(set(existing_ids)) or model.signals.has_awaited(task):
            self.wake(task)

    def wake(self, task: Task) -> None:
        """Make a suspended task pending, at the queue position of its last grant."""
        if task.reason == "cleanup":
            self.model.cleanups.continue_later(task)
            return
        if waits_for_step(task):
            self.model.named_limits.drop_request(task)
            return
        task.reason, task.wake_ids = None, set()
        index, ordinal = divmod(task.fence, limits.FENCE_ORDINALS)
        self.model.to_pending(task, (index, (1 << 31) + ordinal))

    def queue_child_cancellations(self, task: Task, body: Any, grace: int) -> None:
        """Schedule the cancellation of a finishing task's children."""
        own = [id for id, is_own in body[0] if is_own]
        for more in body[3:4]:
            own += [id for id in more if id != SETTLED_MARK]
        if own:
            owner = task.id if task.step_log or task.checkpoint is not None or task.references else None
            self.model.groups.work_queue.append(("abandon", b"", own, (task.created, grace, owner)))

    def cancel_children(self, task: Task, grace: int) -> None:
        """Cancel a task's children, even if the task was woken and has only diverged or not run since."""
        has_diverged = task.pause is not None or (task.state is State.PENDING and task.handovers)
        if task.awaited is not None and (task.awaited[0] == task.fence or has_diverged):
            self.queue_child_cancellations(task, task.awaited[1], grace)

    def cancel_if_orphaned(self, id: bytes, since: int, grace: int, owner: bytes | None = None) -> None:
        model = self.model
        ids = set(model.groups.with_mirrors(model.groups.original_of(id)))
        item = model.edges.item(model.groups.original_of(id))
        if item is None or item.state in FINAL_STATES or item.created < since or model.groups.group_of(item.id):
            return
        for other in model.tasks.values():
            awaited = other.wake_ids | {parent for parent, on in other.unresolved_edges if on != 1}
            if other.state is State.WAITING and ids & awaited:
                return
        if owner in model.tasks:
            is_ending = model.tasks[owner].state in FINAL_STATES or model.tasks[owner].cleanup
            if not is_ending and model.tasks[owner].grace is None:
                return
            if id not in model.tasks[owner].own_promises:
                model.tasks[owner].cancelled_children.append(id)
        if id in model.tasks:
            for parent, _on in sorted(item.unresolved_edges):
                model.groups.work_queue.append(("abandon", b"", [parent], (since, grace, owner)))
        model.cancel(id, grace)

    def has_children_to_restart(self, task: Task) -> bool:
        return any(self._is_stopping(id) or self._is_cancelled(id) for id in task.cancelled_children)

    def find_predecessor(self, task: Task) -> bytes | None:
        spec = task.spec
        has_key = spec.unique and spec.unique_ms is None and not task.unwinding
        earlier = [*self.model.holders(spec.unique[0], cancelling=True), *self._cleaning(task)] if has_key else []
        earlier += self._compensations(task) if has_key and not task.fence else []
        return next(iter(earlier), None) or self.model.overruns.find_predecessor(spec)

    def _compensations(self, task: Task) -> list[bytes]:
        """Return the compensations that hold the task's key, except those that may have to wait for the task."""
        may_block = order_key_of(task.spec) is not None or is_compensation(self.model, task)
        holders = [self.model.tasks[id] for id in sorted(self.model.holders(task.spec.unique[0])) if id != task.id]
        return [each.id for each in holders if is_compensation(self.model, each) and (each.fence or not may_block)]

    def _is_cleanup_work(self, task: Task) -> bool:
        owners = [task, *[each for each in self.model.tasks.values() if task.id in each.references]]
        return any(STEP_HEADER in dict(each.spec.headers) for each in owners)

    def _cleaning(self, task: Task) -> list[bytes]:
        """Return the earlier holders of the task's key that are cleaning up, unless the task is part of a cleanup."""
        is_cleanup_work = self._is_cleanup_work(task)
        return [
            id
            for id in self.cleaning_holders(task)
            if not is_cleanup_work or self.model.tasks[id].spec.type == task.spec.type
        ]

    def cleaning_holders(self, task: Task) -> list[bytes]:
        def key_of(each: Task) -> str | None:
            return each.spec.unique[0] if each.spec.unique and each.spec.unique_ms is None else None

        tasks = self.model.tasks.values() if key_of(task) else ()
        return [each.id for each in tasks if each.is_cleaning_up and key_of(each) == key_of(task)]

    def wait_for_predecessor(self, task: Task, due: int) -> bool:
        """Postpone a task and its time limits while it has a predecessor. Return whether it has one."""
        task.successor_wait = None
        if (predecessor := self.find_predecessor(task)) is None:
            return False
        self.join_order(task)
        self.model.to_scheduled(task, self.model.time + limits.HOUR_MS)
        task.successor_wait = "own" if predecessor == task.id else "other"
        if predecessor != task.id:
            task.expires, task.deadline = (limit and limit + task.due - due for limit in (task.expires, task.deadline))
        return True

    def end_successor_wait(self, task: Task) -> None:
        if task.successor_wait == "other":
            unused = max(0, task.due - self.model.time)
            task.expires, task.deadline = (limit and limit - unused for limit in (task.expires, task.deadline))
        task.successor_wait = None

    def wake_successors(self, ids: list[bytes]) -> None:
        for task in filter(None, map(self.model.tasks.get, ids)):
            if task.successor_wait and task.due > self.model.time:
                self.end_successor_wait(task)
                task.due = self.model.time

    def join_order(self, task: Task) -> None:
        if order_key_of(task.spec) is not None and task.order_position is None:
            task.order_position = (self.model.index, self.model.ordinal)
            self.model.ordinal += 1

    def on_due(self, task: Task) -> None:
        """Restart the children that were cancelled with the task, and then make it pending."""
        if self.wait_for_predecessor(task, task.due):
            return
        if task.unwinding:
            self.model.to_pending(task)
            return
        if task.cancelled_children and order_key_of(task.spec) is not None:
            self.join_order(task)
            if not self.model.key_limits.holds_order_key(task):
                task.due = self.model.time + 1_000
                return
        while task.cancelled_children:
            if self._is_stopping(task.cancelled_children[-1]):
                task.due = self.model.time + 250
                return
            id = task.cancelled_children.pop()
            if self._is_cancelled(id):
                self.model.retry(id, 0, False)
                if id not in self.model.tasks:
                    task.due = self.model.time + 1
                    return
        self.model.to_pending(task)

    def _is_cancelled(self, id: bytes) -> bool:
        item = self.model.edges.item(id)
        return item is not None and item.state is State.CANCELLED

    def _is_stopping(self, id: bytes) -> bool:
        item = self.model.edges.item(id)
        if item is None or item.state in FINAL_STATES:
            return False
        return item.grace is not None or item.is_cleaning_up if id in self.model.tasks else item.cancelled

    # ---- promises ----------------------------------------------------------------------------------

    def open_promise(self, task: Task) -> None:
        model, rules = self.model, task.options
        task.state, task.reason = State.WAITING, "unanswered"
        task.expires = model.time + (YEAR_MS if rules.expires_in_ms is None else rules.expires_in_ms)
        task.deadline = None if rules.deadline_ms is None else model.time + rules.deadline_ms

    def settle(self, command: c.Settle) -> Any:
        model, promise = self.model, command.promise
        outcome, body = command.answer
        id = promise
        is_new = False
        if len(promise) != limits.ID_BYTES:
            spec = parse(promise)
            id = spec.id
            if not spec.promise:
                return InvalidRequest("")
            existing = model.tasks.get(id)
            if existing is not None and (existing.spec.type, existing.spec.queue) != (spec.type, spec.queue):
                return Conflict("")
            if existing is None and id not in model.tombstones:
                item = model.submit(c.Submit([promise]))[0]
                if item[0] != SubmitOutcome.CREATED:
                    return item[3] or Conflict("")
                is_new = True
        task = model.tasks.get(id)
        if task is None:
            return NotFound("")
        if task.reason != "unanswered":
            return self._check_repeat(task, outcome, body)
        if outcome == FAIL:
            task.history.append((task.fence, 0, "failed"))
            model.to_final(task, State.DEAD, "permanent")
        else:
            model.complete(task, body)
        if is_new:
            task.kept_until, task.result_until = model.time + EARLY_COMPLETION_KEEP_MS, None
        task.promise_outcome = [outcome, body]
        return [SettleOutcome.APPLIED, task.state]

    @staticmethod
    def _check_repeat(task: Task, outcome: int, body: Any) -> Any:
        if not task.spec.promise or task.promise_outcome is None or task.state not in (State.COMPLETED, State.DEAD):
            return InvalidState("")
        if task.reason == "deadline":
            return InvalidState("")
        is_same = task.promise_outcome == [outcome, body] or (
            task.promise_outcome[0] == outcome != FAIL and task.result is None
        )
        return [SettleOutcome.ALREADY, task.state] if is_same else Conflict("")
