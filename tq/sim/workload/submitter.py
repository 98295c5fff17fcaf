"""An actor that behaves like a client application."""

from __future__ import annotations

from typing import Any

from tq.model.enums import State, SubmitOutcome
from tq.model.task_spec import FIELD_OF, ON_DONE, ON_FAILURE, ON_SUCCESS, Option, Retry, Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import QUEUES, TYPES, Workload

PRIORITIES = (50, 150, 150, 220)
RETRY = Retry(4, 100, 2_000, 1_000, 200)
IN_FLIGHT_MAX = 8
RATE = "40/s"
LIMITS = FIELD_OF[Option.ORDER_KEY]  # The index of the first limit field in a Spec
_NO_LIMITS = Spec(b"", "", b"")[LIMITS:]


class Submitter(Actor):
    """An actor that submits, resubmits, reads, waits for, cancels and retries tasks at random."""

    def __init__(self, workload: Workload, by: str) -> None:
        super().__init__(workload, by)
        self._number = 0
        self._tasks: list[Spec] = []
        self._members: dict[bytes, list[bytes]] = {}  # Member IDs by group ID
        self._groups: dict[bytes, bytes] = {}  # Group ID by the first task in the batch that creates the group
        self._unsure: list[list[Spec]] = []
        self._sent: list[list[Spec]] = []
        self._listing: tuple[dict[str, Any], int, bytes | None] = ({}, 1, None)  # filter, limit, cursor
        self._listed_to: bytes | None = None  # The last task on the previous page
        self._is_oldest_first = False

    def act(self) -> None:
        """Perform one random action: submit, resubmit, read, wait for, cancel or retry tasks, or query the broker.

        In a calm phase, most submissions are skipped. When the run is winding down, the actor only resends the batches
        whose outcome is unknown (``_unsure``).
        """
        if self.workload.is_draining:
            if self._unsure:
                self._submit(self._unsure.pop(), atomic=False)
            return
        if self.in_flight >= IN_FLIGHT_MAX or self.chance(30):
            return
        choice = self.random.below(12)
        if choice < 5 and self.workload.is_calm and self.chance(85):
            return
        match choice:
            case 0 if self.workload.has_dependencies and self.chance(30):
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
        self._unsure += [specs for specs in self._sent if self.chance(80)]
        self._sent = []

    def _fan_out(self) -> None:
        """Submit a group of tasks, and one task that depends on the group."""
        members = [self._new_task(()) for _ in range(1 + self.random.below(10))]
        group = self.random.bytes(16)
        self._members[group] = [task.id for task in members]
        self._groups[members[0].id] = group
        dependent = self._new_task(((group, ON_SUCCESS),))
        if self.chance(50):
            dependent = self._tasks[-1] = dependent._replace(inputs=((group, "all"),))
        self._submit([*members, dependent], atomic=True)

    def _new_task(self, after: tuple[tuple[bytes, int], ...] | None = None) -> Spec:
        """Create a random task. ``after`` gives its dependencies, which are chosen at random if it is None."""
        self._number += 1
        random = self.random
        spec = Spec(
            random.bytes(16),
            TYPES[random.below(3)],
            f"{self.by}-{self._number}".encode().ljust(1 + random.below(300), b"."),
            QUEUES[random.below(2)],
            PRIORITIES[random.below(4)],
            delay_ms=1 + random.below(1_500) if self.chance(10) else 0,
            retry=RETRY,
            depends_on=self._draw_parents() if after is None else after,
        )
        if spec.depends_on and after is None and self.chance(60):
            spec = spec._replace(inputs=tuple([(id, "one") for id, _on in spec.depends_on[self.random.below(2) :]]))
        if self.workload.has_dependencies and self.chance(30):
            spec = self._add_limits(spec)
        self._tasks.append(spec)
        self.workload.ids.append(spec.id)
        return spec

    def _add_limits(self, spec: Spec) -> Spec:
        """Add random order, concurrency, fairness and rate keys. A given key always has the same limit."""
        limit = 1 + self.random.below(2)
        return spec._replace(
            order_key="turn" if self.chance(20) else None,
            concurrency_key=(f"slots {limit}", limit) if self.chance(60) else None,
            fair_key=self.by if self.chance(50) else None,
            rate_key=("rate", RATE) if self.chance(30) else None,
        )

    def _draw_parents(self) -> tuple[tuple[bytes, int], ...]:
        """Choose dependencies among the recent tasks, which may be in the same batch."""
        if not self.workload.has_dependencies or not self.chance(25):
            return ()
        conditions = (ON_SUCCESS, ON_SUCCESS, ON_SUCCESS, ON_FAILURE, ON_DONE)
        parents = {
            self._pick_recent().id: conditions[self.random.below(len(conditions))]
            for _ in range(1 + self.random.below(3))
            if self._tasks
        }
        return tuple(sorted(parents.items()))

    def _submit(self, specs: list[Spec], *, atomic: bool) -> None:
        """Submit a batch of tasks, and record the request and its response in the history.

        Each history row ends with whether the task is exempt from the ordering check, and with its dependencies
        ("after") and inputs ("takes"), in which groups are expanded to their members. After a retryable error, the
        batch is queued in ``_unsure`` to be resent.
        """
        rows = [
            [
                spec.id.hex(),
                spec.payload.decode(),
                spec.type,
                spec.queue,
                spec.priority,
                bool(spec.delay_ms or spec.depends_on or spec[LIMITS:] != _NO_LIMITS),
                {
                    "after": [
                        [id.hex(), on] for parent, on in spec.depends_on for id in self._members.get(parent, [parent])
                    ],
                    "takes": [id.hex() for parent, _to in spec.inputs for id in self._members.get(parent, [parent])],
                },
            ]
            for spec in specs
        ]
        key = self.workload.recorder.call(self.by, "submit", tasks=rows)
        self._sent.append(specs)
        group = self._groups.get(specs[0].id) if len(specs) > 1 else None
        groups = [] if group is None else [[[group, "fan-out", None, self._members[group], []]]]

        def then(reply: Any) -> None:
            """Record each task's outcome, or the error code. A batch that failed with a retryable error is queued for
            resending.
            """
            self._sent.remove(specs)
            if isinstance(reply, m.SubmitReply):
                answers = [SubmitOutcome(item if item == 0 else item[0]).name.lower() for item in reply.items]
                self.workload.recorder.answered(key, index=reply.index, answers=answers)
            else:
                self.workload.recorder.answered(key, error=reply.error[0])
                if reply.error[2]:  # retryable
                    self._unsure.append(specs)

        self.request(then, m.SubmitTask, [encode(spec) for spec in specs], atomic, *groups)

    def _resubmit(self) -> None:
        """Resend an unconfirmed batch, or else a recent task, sometimes with a conflicting payload."""
        if self._unsure:
            self._submit(self._unsure.pop(self.random.below(len(self._unsure))), atomic=False)
        elif self._tasks:
            spec = self._pick_recent()
            if self.chance(20):
                spec = spec._replace(payload=spec.payload + b" other")
            self._submit([spec], atomic=False)

    def _pick_recent(self) -> Spec:
        recent = self._tasks[-30:]
        return recent[self.random.below(len(recent))]

    def _read(self) -> None:
        """Read a recent task, one time in four with a linearizable read."""
        if self._tasks:
            id, linear = self._pick_recent().id, self.chance(25)
            self._read_by(id, linear, m.GetTask, id, 0, self.seen_index, linear)

    def _wait(self) -> None:
        """Wait up to three seconds for a recent task to finish."""
        if self._tasks:
            id = self._pick_recent().id
            self._read_by(id, False, m.WaitTask, id, self.random.below(3_000), 0, self.seen_index)

    def _read_by(self, id: bytes, linear: bool, kind: type[m.Message], *fields: Any) -> None:
        """Send a read or wait request of type ``kind`` for task ``id``, and record what it returned for the read
        checker.

        ``linear`` marks a linearizable read.
        """
        min_index = self.seen_index
        key = self.workload.recorder.call(self.by, "read", id=id.hex(), min_index=min_index, linear=linear)

        def then(reply: Any) -> None:
            """Record the task's state. A "not found" error has no log index, so the request's minimum index is
            recorded.
            """
            if isinstance(reply, m.GetReply | m.WaitReply):
                task = reply.task
                self.workload.recorder.answered(key, index=reply.index, state=task["state"], fence=task["fence"])
            elif reply.error[0] == "NOT_FOUND":
                self.workload.recorder.answered(key, index=min_index, state=None)
            else:
                self.workload.recorder.answered(key, error=reply.error[0])

        self.request(then, kind, *fields)

    def _change(self) -> None:
        """Cancel or retry a recent task or group."""
        if not self._tasks:
            return
        ids = [self._pick_recent().id]
        action = "cancel" if self.chance(70) else "retry"
        if self._members and self.chance(20):
            self._change_group(action)
            return
        if self.workload.has_dependencies and self.chance(20):
            self._change_by_job(action, ids[0])
            return
        key = self.workload.recorder.call(self.by, action, ids=[id.hex() for id in ids])

        def then(reply: Any) -> None:
            """Record the task's new state or the rejection. Nothing is recorded if the outcome is unknown."""
            if isinstance(reply, m.ErrorReply):
                if reply.error[0] != "UNAVAILABLE":  # After UNAVAILABLE, the outcome is unknown.
                    self.workload.recorder.answered(key, error=reply.error[0])
                return
            state, error = reply.items[0]  # The request had one ID.
            if error is not None:
                self.workload.recorder.answered(key, index=reply.index, error=error[0])
            else:
                self.workload.recorder.answered(key, index=reply.index, states=[State(state).name.lower()])

        if action == "cancel":
            self.request(then, m.CancelTask, ids, 100 + self.random.below(1_500))
        else:
            self.request(then, m.RetryTasks, self.random.bytes(16), ids)

    def _change_by_job(self, action: str, id: bytes) -> None:
        """Cancel or retry a task with a bulk operation. It runs later, so the outcome is recorded as unknown."""
        operation = self.random.bytes(16)
        self.workload.recorder.call(self.by, action, ids=[id.hex()])
        self.request(
            lambda reply: None, m.BeginJob, operation, action, {"id_prefix": id.hex()}, None, self.random.below(500)
        )
        if self.chance(20):
            self.request(lambda reply: None, m.StopJob, operation, self.by)

    def _change_group(self, action: str) -> None:
        """Cancel or retry the most recently submitted task group.

        This can affect every member of the group, and every task that depends on it. The history therefore records a
        request with an unknown outcome for each of those tasks, so that the checkers accept their state changes.
        """
        group = list(self._members)[-1]
        dependent = [spec.id for spec in self._tasks if (group, ON_SUCCESS) in spec.depends_on]
        self.workload.recorder.call(self.by, action, ids=[id.hex() for id in [*self._members[group], *dependent]])
        if action == "cancel":
            self.request(lambda reply: None, m.CancelTask, [group], 100 + self.random.below(1_500))
        else:
            self.request(lambda reply: None, m.RetryTasks, self.random.bytes(16), [group])

    def _list(self) -> None:
        """Request the next page of a random task listing, and check it against the states that the log's events
        imply.
        """
        min_index = self.seen_index
        self._draw_list()
        listing, after, oldest_first = self._listing, self._listed_to, self._is_oldest_first
        key = self.workload.recorder.call(self.by, "list", min_index=min_index)

        def then(reply: Any) -> None:
            """Record and check the listed tasks, and keep the cursor unless another listing has started in the
            meantime.
            """
            if isinstance(reply, m.ErrorReply):
                self.workload.recorder.answered(key, error=reply.error[0])
            else:
                rows = [[bytes(task["id"]).hex(), task["state"], task["fence"] or 0] for task in reply.tasks]
                self.workload.recorder.answered(key, index=reply.index, rows=rows)
                ids = [bytes(task["id"]) for task in reply.tasks]
                self.workload.event_log.list_model.check(
                    reply.index,
                    listing[0],
                    listing[1],
                    after,
                    ids,
                    oldest_first=oldest_first,
                    is_all=reply.cursor is None,
                )
                if listing is self._listing:
                    self._listing = (*listing[:2], reply.cursor)
                    self._listed_to = ids[-1] if ids else after

        self.request(then, m.ListTasks, *self._listing, min_index, False, self._is_oldest_first)

    def _draw_list(self) -> None:
        """Choose a random filter, page size and order for the next task listing, or often keep paging through the
        current one.

        ``_listing`` holds the filter, the page size and the cursor.
        """
        cursor = self._listing[2]
        if cursor is not None and self.chance(60):
            return
        names = ("pending", "running", "completed", "dead", "scheduled", "live", "failed", "queued")
        fields: dict[str, Any] = {"state": names[self.random.below(4)]}
        if self.chance(30):
            fields = {"state": [names[self.random.below(8)], names[self.random.below(8)]]}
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
        self._listed_to = None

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
