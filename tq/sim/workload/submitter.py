"""An actor that behaves like a client application."""

from typing import Any

from tq.errors import from_wire
from tq.model.enums import NO_PARTS, State
from tq.model.task_spec import FIELD_OF, ON_DONE, ON_FAILURE, ON_SUCCESS, Option, Retry, Spec, encode
from tq.protocol import messages as m
from tq.sim.list_model import PageRequest
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import QUEUES, SCHEDULE_QUEUE, TYPES, Workload, submission_answers, submission_row

PRIORITIES = (50, 150, 150, 220)
RETRY = Retry(4, 100, 2_000, 1_000, 200)
IN_FLIGHT_MAX = 8
RATE = "40/s"
FIRST_LIMIT_FIELD = FIELD_OF[Option.ORDER_KEY]  # The index of the first limit field in a Spec
_NO_LIMITS = Spec(b"", "", b"")[FIRST_LIMIT_FIELD:]


class Submitter(Actor):
    """An actor that submits, resubmits, reads, waits for, cancels and retries tasks at random."""

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._task_count = 0  # Numbers the payloads, so that each is unique.
        self._tasks: list[Spec] = []  # All tasks that this actor has created.
        self._group_members: dict[bytes, list[bytes]] = {}  # Member IDs by group ID
        # A group is submitted with its members, so it is found by the first task of the batch.
        self._group_by_first_task: dict[bytes, bytes] = {}
        self._to_resend: list[list[Spec]] = []  # The batches whose outcome is unknown.
        self._awaiting_reply: list[list[Spec]] = []  # The batches in flight.
        # The filter, page size and cursor of the current task listing.
        self._listing: tuple[dict[str, Any], int, bytes | None] = ({}, 1, None)
        self._last_listed_id: bytes | None = None  # The last task on the previous page
        self._is_oldest_first = False

    @property
    def unconfirmed_count(self) -> int:
        """The number of submissions that await a reply or must be resent."""
        return len(self._awaiting_reply) + len(self._to_resend)

    def act(self) -> None:
        """Perform one random action: submit, resubmit, read, wait for, cancel or retry tasks, or query the broker.

        In a calm phase, most submissions are skipped. When the run is winding down, the actor only resends the batches
        whose outcome is unknown.
        """
        if self.workload.is_draining:
            if self._to_resend:
                self._submit(self._to_resend.pop(), atomic=False)
            return
        if self.in_flight >= IN_FLIGHT_MAX or self.chance(30):
            return
        choice = self.random.below(12)
        if choice < 5 and self.workload.is_calm and self.chance(85):
            return
        match choice:
            case 0 if self.workload.uses_advanced_features and self.chance(30):
                self._fan_out()
            case 0 | 1 | 2 | 3:
                count = 1 if self.workload.is_calm or self.chance(60) else 1 + self.random.below(12)
                self._submit([self._new_task() for _ in range(count)], atomic=self.chance(20))
            case 4:
                self._resubmit()
            case 5 | 6 | 7:
                self._read()
            case 8 | 9:
                self._wait()
            case 10:
                self._change()
            case _:
                self._query()

    def on_disconnect(self) -> None:
        """Mark most of the submissions that received no response for resending, and abandon the rest."""
        self._to_resend += [specs for specs in self._awaiting_reply if self.chance(80)]
        self._awaiting_reply = []

    def _fan_out(self) -> None:
        """Submit a group of tasks, and one task that depends on the group."""
        members = [self._new_task(()) for _ in range(1 + self.random.below(10))]
        group = self.random.bytes(16)
        self._group_members[group] = [task.id for task in members]
        self._group_by_first_task[members[0].id] = group  # Makes ``_submit`` send the group with this batch.
        dependent = self._new_task(((group, ON_SUCCESS),))
        if self.chance(50):
            # The dependent task also receives the group's results, as its parameter "all".
            dependent = self._tasks[-1] = dependent._replace(inputs=((group, "all"),))
        self._submit([*members, dependent], atomic=True)

    def _new_task(self, after: tuple[tuple[bytes, int], ...] | None = None) -> Spec:
        """Create a random task. ``after`` gives its dependencies, which are chosen at random if it is None."""
        self._task_count += 1
        random = self.random
        # The first five fields are the ID, the task type, a unique payload of random length, the queue and the
        # priority.
        spec = Spec(
            random.bytes(16),
            TYPES[random.below(3)],
            f"{self.name}-{self._task_count}".encode().ljust(1 + random.below(300), b"."),
            QUEUES[random.below(2)],
            PRIORITIES[random.below(4)],
            delay_ms=1 + random.below(1_500) if self.chance(10) else 0,
            retry=RETRY,
            depends_on=self._choose_dependencies() if after is None else after,
        )
        # The task often receives the results of its dependencies too, as its parameter "one".
        if spec.depends_on and after is None and self.chance(60):
            spec = spec._replace(inputs=tuple([(id, "one") for id, _on in spec.depends_on[self.random.below(2) :]]))
        if self.workload.uses_advanced_features and self.chance(30):
            spec = self._add_limits(spec)
        self._tasks.append(spec)
        # The final state of every task in this list is checked at the end of the run.
        self.workload.ids.append(spec.id)
        return spec

    def _add_limits(self, spec: Spec) -> Spec:
        """Add random order, concurrency, fairness and rate keys. A given key always has the same limit."""
        limit = 1 + self.random.below(2)
        return spec._replace(
            order_key="turn" if self.chance(20) else None,
            concurrency_key=(f"slots {limit}", limit) if self.chance(60) else None,
            fair_key=self.name if self.chance(50) else None,
            rate_key=("rate", RATE) if self.chance(30) else None,
        )

    def _choose_dependencies(self) -> tuple[tuple[bytes, int], ...]:
        """Choose dependencies among the recent tasks, which may be in the same batch."""
        if not self.workload.uses_advanced_features or not self.chance(25):
            return ()
        conditions = (ON_SUCCESS, ON_SUCCESS, ON_SUCCESS, ON_FAILURE, ON_DONE)
        parents = {
            self._pick_recent().id: conditions[self.random.below(len(conditions))]
            for _ in range(1 + self.random.below(3))
            if self._tasks
        }
        return tuple(sorted(parents.items()))

    def _submit(self, specs: list[Spec], *, atomic: bool) -> None:
        rows = [self._history_row(spec) for spec in specs]
        history_key = self.workload.recorder.call(self.name, "submit", tasks=rows)
        self._awaiting_reply.append(specs)
        group = self._group_by_first_task.get(specs[0].id) if len(specs) > 1 else None
        optional_fields = []  # The request's list of groups is omitted if it would be empty.
        if group is not None:
            # The fields are the group's ID, its name, how long it stays open (None closes it), its members and its
            # intermediate tasks.
            group_spec = [group, "fan-out", None, self._group_members[group], []]
            optional_fields.append([group_spec])

        def on_reply(reply: Any) -> None:
            self._awaiting_reply.remove(specs)
            if isinstance(reply, m.SubmitReply):
                answers = submission_answers(reply)
                self.workload.recorder.answered(history_key, index=reply.index, answers=answers)
            else:
                self.workload.recorder.answered(history_key, error=from_wire(reply.error).code)
                if from_wire(reply.error).retryable:
                    self._to_resend.append(specs)

        self.request(on_reply, m.SubmitTask, [encode(spec) for spec in specs], atomic, *optional_fields)

    def _history_row(self, spec: Spec) -> list[Any]:
        """Return a task's row for the recorded history, with its dependencies (``after``) and inputs (``takes``).

        Groups are expanded to their members. A task with a delay, a dependency or a limit may be held back, so it is
        exempt from the check of the queue order.
        """

        def expand(id: bytes) -> list[str]:
            return [task_id.hex() for task_id in self._group_members.get(id, [id])]

        # The spec is a tuple whose last fields are the task's keys for limits and ordering.
        has_limits = spec[FIRST_LIMIT_FIELD:] != _NO_LIMITS
        return submission_row(
            spec,
            spec.payload.decode(),
            is_order_exempt=bool(spec.delay_ms or spec.depends_on or has_limits),
            after=[[id, condition] for parent, condition in spec.depends_on for id in expand(parent)],
            takes=[id for parent, _parameter in spec.inputs for id in expand(parent)],
        )

    def _resubmit(self) -> None:
        """Resend an unconfirmed batch, or else a recent task, sometimes with a conflicting payload."""
        if self._to_resend:
            self._submit(self._to_resend.pop(self.random.below(len(self._to_resend))), atomic=False)
        elif self._tasks:
            spec = self._pick_recent()
            if self.chance(20):
                spec = spec._replace(payload=spec.payload + b" other")
            self._submit([spec], atomic=False)

    def _pick_recent(self) -> Spec:
        recent = self._tasks[-30:]
        return recent[self.random.below(len(recent))]

    def _read(self) -> None:
        if self._tasks:
            id, is_linearizable = self._pick_recent().id, self.chance(25)
            # The request's fields are the task ID, the optional data to include (none), the lowest log index that the
            # reply may come from, and the choice of a linearizable read.
            self._send_read(id, is_linearizable, m.GetTask, id, NO_PARTS, self.highest_index, is_linearizable)

    def _wait(self) -> None:
        if self._tasks:
            id = self._pick_recent().id
            # False means that the read is not linearizable. The request's fields are the task ID, the wait in
            # milliseconds, the optional data to include (none), and the lowest log index that the reply may come from.
            self._send_read(id, False, m.WaitTask, id, self.random.below(3_000), NO_PARTS, self.highest_index)

    def _send_read(self, id: bytes, is_linearizable: bool, kind: type[m.Message], *fields: Any) -> None:
        """Send a read or wait request of type ``kind``, and record what it returned for the read checker."""
        min_index = self.highest_index
        history_key = self.workload.recorder.call(
            self.name, "read", id=id.hex(), min_index=min_index, linear=is_linearizable
        )

        def on_reply(reply: Any) -> None:
            """A "not found" error has no log index, so the request's minimum index is recorded for it."""
            if isinstance(reply, m.GetReply | m.WaitReply):
                task = reply.task
                self.workload.recorder.answered(
                    history_key, index=reply.index, state=task["state"], fence=task["fence"]
                )
            elif from_wire(reply.error).code == "NOT_FOUND":
                self.workload.recorder.answered(history_key, index=min_index, state=None)
            else:
                self.workload.recorder.answered(history_key, error=from_wire(reply.error).code)

        self.request(on_reply, kind, *fields)

    def _change(self) -> None:
        """Cancel or retry a recent task or group, or update a task."""
        if not self._tasks:
            return
        ids = [self._pick_recent().id]
        action = "cancel" if self.chance(70) else "retry"
        if self._group_members and self.chance(20):
            self._change_group(action)
            return
        if self.workload.uses_advanced_features and self.chance(20):
            self._change_in_bulk(action, ids[0])
            return
        if self.workload.uses_advanced_features and self.chance(30):
            action = "update"
        history_key = self.workload.recorder.call(self.name, action, ids=[id.hex() for id in ids])

        def on_reply(reply: Any) -> None:
            if isinstance(reply, m.ErrorReply):
                if from_wire(reply.error).code != "UNAVAILABLE":  # After UNAVAILABLE, the outcome is unknown.
                    self.workload.recorder.answered(history_key, error=from_wire(reply.error).code)
                return
            state, error = (reply.state, None) if isinstance(reply, m.UpdateReply) else reply.items[0]
            if error is not None:
                self.workload.recorder.answered(history_key, index=reply.index, error=from_wire(error).code)
            else:
                self.workload.recorder.answered(history_key, index=reply.index, states=[State(state).name.lower()])

        if action == "cancel":
            grace_ms = 100 + self.random.below(1_500)
            self.request(on_reply, m.CancelTask, ids, grace_ms)
        elif action == "update":
            delay_ms, priority = self.random.below(3) * 500, PRIORITIES[self.random.below(4)]
            self.request(on_reply, m.UpdateTask, self.random.bytes(16), ids[0], delay_ms, None, priority)
        else:
            # The random bytes are the operation ID, by which the broker recognizes a resent request.
            self.request(on_reply, m.RetryTasks, self.random.bytes(16), ids)

    def _change_in_bulk(self, action: str, id: bytes) -> None:
        """Cancel or retry a task with a bulk operation. It runs later, so the outcome is recorded as unknown."""
        operation = self.random.bytes(16)
        self.workload.recorder.call(self.name, action, ids=[id.hex()])
        task_filter, limit, delay_ms = {"id_prefix": id.hex()}, None, self.random.below(500)
        self.request(lambda reply: None, m.BeginJob, operation, action, task_filter, limit, delay_ms)
        if self.chance(20):  # Sometimes stop the operation, which races with its progress.
            self.request(lambda reply: None, m.StopJob, operation, self.name)

    def _change_group(self, action: str) -> None:
        """Cancel or retry the most recently submitted task group.

        This can affect every member of the group, and every task that depends on it. The history therefore records a
        request with an unknown outcome for each of those tasks, so that the checkers accept their state changes.
        """
        group = list(self._group_members)[-1]
        dependent = [spec.id for spec in self._tasks if (group, ON_SUCCESS) in spec.depends_on]
        self.workload.recorder.call(
            self.name, action, ids=[id.hex() for id in [*self._group_members[group], *dependent]]
        )
        if action == "cancel":
            grace_ms = 100 + self.random.below(1_500)
            self.request(lambda reply: None, m.CancelTask, [group], grace_ms)
        else:
            # The random bytes are the operation ID, by which the broker recognizes a resent request.
            self.request(lambda reply: None, m.RetryTasks, self.random.bytes(16), [group])

    def _list(self) -> None:
        """Request the next page of a random listing, and check it against the states that the log's events imply."""
        min_index = self.highest_index
        self._choose_listing()
        listing = self._listing
        task_filter, page_size, _cursor = listing
        page = PageRequest(task_filter, page_size, self._last_listed_id, self._is_oldest_first)
        history_key = self.workload.recorder.call(self.name, "list", min_index=min_index)

        def on_reply(reply: Any) -> None:
            if isinstance(reply, m.ErrorReply):
                self.workload.recorder.answered(history_key, error=from_wire(reply.error).code)
            else:
                # The actors of other queues retry tasks without recording that in the history.
                tasks = [task for task in reply.tasks if task["queue"] in (*QUEUES, SCHEDULE_QUEUE)]
                rows = [[bytes(task["id"]).hex(), task["state"], task["fence"] or 0] for task in tasks]
                self.workload.recorder.answered(history_key, index=reply.index, rows=rows)
                ids = [bytes(task["id"]) for task in reply.tasks]
                self.workload.event_log.list_model.check(reply.index, page, ids, is_all=reply.cursor is None)
                if listing is self._listing:
                    self._listing = (task_filter, page_size, reply.cursor)
                    self._last_listed_id = ids[-1] if ids else page.after

        # False means that the read does not have to be linearizable.
        self.request(on_reply, m.ListTasks, *self._listing, min_index, False, self._is_oldest_first)

    def _choose_listing(self) -> None:
        """Choose a random filter, page size and order for a new listing, or keep paging through the current one."""
        _filter, _page_size, cursor = self._listing
        if cursor is not None and self.chance(60):
            return
        common_states = ("pending", "running", "completed", "dead")
        names = (*common_states, "scheduled", "live", "failed", "queued")  # The last three are groups of states.
        fields: dict[str, Any] = {"state": common_states[self.random.below(len(common_states))]}
        if self.chance(30):
            fields = {"state": [names[self.random.below(len(names))], names[self.random.below(len(names))]]}
        elif self.chance(20):
            fields = {}
        if self.chance(30):
            fields["queue"] = QUEUES[self.random.below(2)]
        if self.chance(30):
            fields["type"] = TYPES[self.random.below(3)]
        if self.chance(10) and self._tasks:
            fields["id_prefix"] = self._pick_recent().id.hex()[: 1 + self.random.below(3)]
        self._listing = (fields, 1 + self.random.below(12), None)
        self._is_oldest_first = self.chance(40)
        self._last_listed_id = None

    def _query(self) -> None:
        """Send a random listing or status request."""
        if self.chance(40):
            self._list()
            return
        kinds: list[tuple[type[m.Message], tuple[Any, ...]]] = [
            (m.Queues, ()),
            (m.Stats, ()),
            (m.Workers, ()),
            (m.ClusterStatus, ()),
            (m.Ping, ()),
            (m.Jobs, ()),
        ]
        kind, fields = kinds[self.random.below(len(kinds))]
        self.request(lambda reply: None, kind, *fields)
