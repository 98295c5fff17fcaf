"""An actor that behaves like an unreliable worker."""

from typing import Any

import attrs

from tq.errors import from_wire
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.protocol.grants import InputsPage, StepLogPage, decode_grants
from tq.sim.checkers.history_records import RECEIVE_INPUTS, STORE_CHECKPOINT
from tq.sim.workload.actor import Actor
from tq.sim.workload.promises import WaitGenerator
from tq.sim.workload.shared import ACCEPTED_ANSWERS, QUEUES, SCHEDULE_QUEUE, TYPES, WAIT_MS_MAX, Workload
from tq.sim.workload.steps import StepGenerator

LARGE_BYTES = 40_000  # Some results are so large that two do not fit into one grant.
SNOOZE_MS = 200


@attrs.define
class HeldAttempt:
    """An attempt that the worker holds. Its outcome is reported at ``due_ms``, or never if that is None."""

    id: bytes
    fence: int
    due_ms: int | None
    outcome: Outcome


@attrs.frozen
class Checkpoint:
    """A checkpoint that the worker has sent and may send again."""

    id: bytes
    fence: int
    number: int
    data: str | None


@attrs.define
class PendingClaim:
    """A claim that has no successful reply yet. It is resent with the same sequence number after a reconnect."""

    key: tuple[str, int]
    seq: int
    n: int
    wait_ms: int
    slots: int | None  # How many tasks can start immediately. None means all.


class Worker(Actor):
    """An actor that opens sessions, claims tasks and reports outcomes, sometimes twice, too late or not at all."""

    def __init__(self, workload: Workload, name: str, slots: int) -> None:
        super().__init__(workload, name)
        self._slots = slots
        self._session_count = 0
        self._session: bytes | None = None
        self._is_opening = False
        # Whether the session accepts all task types, which it must at the end of the run
        self._accepts_all_types = False
        self._claim_number = 0  # The sequence number of the session's latest request for tasks.
        self._claim: PendingClaim | None = None  # The request for tasks that has no successful reply yet.
        self._is_claim_in_flight = False
        self._held: dict[int, HeldAttempt] = {}  # The attempts that this worker is running, by fencing token.
        # Reports whose result is unknown. A report is a list of (task ID, fencing token, outcome).
        self._to_resend: list[list[tuple[bytes, int, Outcome]]] = []
        self._awaiting_reply: list[list[tuple[bytes, int, Outcome]]] = []  # The reports in flight.
        # Outcomes that were already reported, and that are sometimes reported again.
        self._recent_outcomes: list[tuple[bytes, int, Outcome]] = []
        self._next_heartbeat_ms = 0
        self._checkpoint_count = 0  # The number of the last checkpoint
        self._checkpoints: list[Checkpoint] = []  # Recent checkpoints, for resending
        self.waits = WaitGenerator(self)
        self._steps = StepGenerator(self, self.waits, self.on_step_stored)

    @property
    def unconfirmed_count(self) -> int:
        """The number of outcome reports that await a reply or must be resent."""
        return len(self._awaiting_reply) + len(self._to_resend)

    def act(self) -> None:
        """Send a heartbeat, report outcomes, store checkpoints and steps, and claim tasks.

        Occasionally the worker abandons its session and leases, as a crashed worker would. At the end of the run, it
        abandons only a session that does not accept all task types, because every task must finish.
        """
        if self._session is None:
            self._open_session()
            return
        if self.workload.now_ms >= self._next_heartbeat_ms:
            self._next_heartbeat_ms = self.workload.now_ms + 700 + self.random.below(900)
            self._send_heartbeat()
        self._report_due()
        if self.chance(6):
            self._send_checkpoint()
        if self.workload.uses_advanced_features and self.chance(25):
            # Send random step records for the running attempts, as a durable task would.
            self._steps.add(self._session, list(self._held))
        if not self._is_claim_in_flight and (self._claim is not None or len(self._held) < self._slots):
            self._send_claim()
        should_abandon_session = not self._accepts_all_types if self.workload.is_draining else self.chance(1)
        if should_abandon_session:
            self._session, self._claim, self._is_claim_in_flight = None, None, False

    def on_disconnect(self) -> None:
        """Mark most unanswered outcome reports for resending, and occasionally abandon the pending claim."""
        self._is_opening = self._is_claim_in_flight = False
        self._to_resend += [rows for rows in self._awaiting_reply if self.chance(80)]
        self._awaiting_reply = []
        if self._claim is not None and self.chance(10):
            self._claim = None  # The broker must recover any tasks that this claim was granted.

    def on_push(self, push: m.Message) -> None:
        """Handle a message that the broker sent unprompted. Only requests to cancel running attempts matter."""
        if isinstance(push, m.CancelRunning):
            for _id, fence, _grace_ms in push.tasks:
                self._cancel(fence)

    # ---- the session -------------------------------------------------------------------------------

    def _open_session(self) -> None:
        """Register a new worker session, usually for all task types and otherwise for a random one.

        When the run is winding down, it always accepts all types, so that every task can finish.
        """
        if self._is_opening:
            return
        self._is_opening = True
        self._session_count += 1
        session = self.random.bytes(16)
        # A worker announces each optional capability (``Feature``) as if it were a task type.
        all_types = [*TYPES, *Feature] if self.workload.uses_advanced_features else [*TYPES]
        types = all_types if self.chance(70) else [TYPES[self.random.below(3)]]
        if self.workload.is_draining:
            types = all_types
        queues = list(QUEUES) if self.chance(50) else list(QUEUES[::-1])
        if self.workload.uses_advanced_features:
            queues.append(SCHEDULE_QUEUE)

        def on_reply(reply: Any) -> None:
            self._is_opening = False
            if isinstance(reply, m.RegisterReply):
                self._session, self._claim_number, self._claim, self._is_claim_in_flight = session, 0, None, False
                self._accepts_all_types = types == all_types

        self.request(on_reply, m.RegisterWorker, session, f"{self.name}-{self._session_count}", types, queues)

    def _check_reply(self, session: bytes, reply: Any) -> bool:
        """Return whether the reply is a success. Forget the session if the broker reports that it was lost."""
        if not isinstance(reply, m.ErrorReply):
            return True
        if from_wire(reply.error).code == "SESSION_LOST" and self._session == session:
            self._session = self._claim = None
            self._is_claim_in_flight = False
        return False

    def _send_heartbeat(self) -> None:
        """Renew the leases of the held attempts, except those that simulate a forgotten task and have no due time."""
        session = self._session
        assert session is not None
        tasks = [
            [held_attempt.id, held_attempt.fence]
            for held_attempt in self._held.values()
            if held_attempt.due_ms is not None
        ]

        def on_reply(reply: Any) -> None:
            """Handle the lost leases and the cancellation requests in the reply.

            Most attempts whose leases were lost are dropped. The others still report an outcome, which the broker must
            reject as stale.
            """
            if self._check_reply(session, reply):
                for _id, fence in reply.lost:
                    held_attempt = self._held.get(fence)
                    if held_attempt is not None and self.chance(70):
                        del self._held[fence]
                for _id, fence, _grace_ms in reply.cancel:
                    self._cancel(fence)

        self.request(on_reply, m.Heartbeat, session, tasks)

    def _cancel(self, fence: int) -> None:
        held_attempt = self._held.get(fence)
        if held_attempt is not None and self.chance(70):
            held_attempt.outcome = Outcome.CANCELLED
            held_attempt.due_ms = self.workload.now_ms + self.random.below(300)

    # ---- claims ------------------------------------------------------------------------------------

    def _send_claim(self) -> None:
        """Claim a random number of tasks, or repeat the pending claim.

        Some claims prefetch: they ask for more tasks (``n``) than can start immediately (``slots``).
        """
        session = self._session
        assert session is not None
        if self._claim is None:
            self._claim_number += 1
            n, slots = 1 + self.random.below(self._slots), None
            if self.chance(40):
                slots = self.random.below(n + 1)
                n += self.random.below(2 * self._slots)
            history_key = self.workload.recorder.call(self.name, "claim")
            self._claim = PendingClaim(
                history_key, self._claim_number, n, 0 if self.chance(20) else self.random.below(WAIT_MS_MAX), slots
            )
        claim = self._claim
        self._is_claim_in_flight = True

        def on_reply(reply: Any) -> None:
            """Fetch each task's steps and inputs, and plan its outcome. Some prefetched tasks are given back."""
            if self._claim is claim:
                self._is_claim_in_flight = False
            if not self._check_reply(session, reply):
                return
            if self._claim is claim:
                self._claim = None
            rows = []
            slots = claim.n if claim.slots is None or self.workload.is_draining else claim.slots
            for position, grant in enumerate(decode_grants(reply.grants)):
                id, fence, checkpoint = parse(grant.spec).id, grant.fence, grant.checkpoint
                inputs = None if grant.inputs is None else InputsPage.decode(grant.inputs)
                step_page = None if grant.step_log is None else StepLogPage.decode(grant.step_log)
                received_state = (checkpoint and checkpoint.decode(), inputs is not None, step_page is not None)
                rows.append([id.hex(), fence, grant.attempt, grant.crashes, *received_state])
                self._steps.on_grant(id, fence, reply.index, step_page)
                if inputs is not None:
                    self._fetch_inputs(session, id, fence, [], inputs.rows, inputs.cursor)
                held_attempt = self._held[fence] = self._plan_attempt(id, fence)
                if position >= slots and self.chance(30):
                    held_attempt.outcome, held_attempt.due_ms = (
                        Outcome.UNSTARTED,
                        self.workload.now_ms + self.random.below(100),
                    )
            self.workload.recorder.answered(claim.key, index=reply.index, grants=rows)

        self.request(on_reply, m.ClaimTask, session, claim.seq, [], claim.n, claim.wait_ms, claim.slots)

    def _fetch_inputs(
        self, session: bytes, id: bytes, fence: int, fetched: list[Any], rows: list[Any], cursor: Any
    ) -> None:
        """Collect an attempt's inputs, which are the results of the tasks that it depends on, page by page.

        ``fetched`` has the earlier pages, ``rows`` is the latest one, and ``cursor`` is the position of the next one.
        After the last page, all inputs are recorded for the simulation's checkers.
        """
        fetched = fetched + rows
        if cursor is None:
            recorded_rows = [
                [bytes(parent_id).hex(), state, None if result is None else bytes(result).decode()]
                for _parameter, parent_id, state, _content_type, result, *_ in fetched
            ]
            self.workload.recorder.call(self.name, RECEIVE_INPUTS, id=id.hex(), fence=fence, rows=recorded_rows)
            return

        def on_reply(reply: Any) -> None:
            if self._check_reply(session, reply) and reply.rows is not None:
                self._fetch_inputs(session, id, fence, fetched, reply.rows, reply.cursor)

        self.request(on_reply, m.GetInputs, session, id, fence, cursor)

    def _plan_attempt(self, id: bytes, fence: int) -> HeldAttempt:
        """Choose a random outcome and duration for an attempt. When the run is winding down, it completes immediately.

        A few attempts take several seconds, and a few are never reported (``due_ms`` is None), so that leases expire.
        """
        now_ms = self.workload.now_ms
        if self.workload.is_draining:
            return HeldAttempt(id, fence, now_ms, Outcome.COMPLETE)
        due_ms: int | None = now_ms + self.random.below(400)
        outcome = Outcome.COMPLETE
        match self.random.below(20):
            case 0 | 1:
                outcome = Outcome.FAIL
            case 2:
                outcome = Outcome.RELEASE
            case 3:
                outcome = Outcome.SNOOZE
            case 4:
                due_ms = None
            case 5:
                due_ms = now_ms + 2_000 + self.random.below(6_000)
            case 6 | 7 | 8 if self.workload.uses_advanced_features:
                outcome = Outcome.WAIT
        return HeldAttempt(id, fence, due_ms, outcome)

    def on_step_stored(self, fence: int) -> None:
        """Sometimes change an attempt's planned outcome to a release or a failure, now that it has stored a step.

        That makes a later attempt replay the step, or makes the broker compensate it.
        """
        held_attempt = self._held.get(fence)
        if held_attempt is not None and not self.workload.is_draining and self.chance(50):
            held_attempt.outcome = Outcome.RELEASE if self.chance(60) else Outcome.FAIL

    # ---- checkpoints -------------------------------------------------------------------------------

    def _send_checkpoint(self) -> None:
        """Send a checkpoint for the oldest held attempt, so that some attempts have several.

        Often a recent checkpoint is resent instead, which may be superseded or belong to an attempt that has ended.
        """
        session = self._session
        assert session is not None
        if self._checkpoints and self.chance(40):
            checkpoint = self._checkpoints[-1 - self.random.below(min(3, len(self._checkpoints)))]
        elif self._held:
            held_attempt = next(iter(self._held.values()))
            self._checkpoint_count += 1
            data = None if self.chance(10) else f"{held_attempt.fence}:{self._checkpoint_count}"
            checkpoint = Checkpoint(held_attempt.id, held_attempt.fence, self._checkpoint_count, data)
            self._checkpoints = [*self._checkpoints[-20:], checkpoint]
        else:
            return
        id, fence, number, data = attrs.astuple(checkpoint)
        history_key = self.workload.recorder.call(
            self.name, STORE_CHECKPOINT, id=id.hex(), fence=fence, number=number, data=data
        )

        def on_reply(reply: Any) -> None:
            """An integer item means that the checkpoint was accepted, and any other that it was stale."""
            if isinstance(reply, m.CheckpointReply):
                (item,) = reply.items
                answer = ACCEPTED_ANSWERS[item] if isinstance(item, int) else "stale"
                self.workload.recorder.answered(history_key, index=reply.index, answer=answer)
            else:
                self.workload.recorder.answered(history_key, error=from_wire(reply.error).code)

        raw = None if data is None else data.encode()
        self.request(on_reply, m.Checkpoint, session, [[id, fence, number, raw]])

    # ---- outcomes ----------------------------------------------------------------------------------

    def _report_due(self) -> None:
        """Report the outcomes that are due, resend unconfirmed reports, and occasionally repeat an old one."""
        if self._to_resend:
            self._report(self._to_resend.pop())
        now_ms = self.workload.now_ms
        due = [
            held_attempt
            for held_attempt in self._held.values()
            if held_attempt.due_ms is not None and held_attempt.due_ms <= now_ms
        ]
        # An attempt without a due time simulates a task that the worker lost. It is eventually dropped without a
        # report.
        forgotten = [
            held_attempt for held_attempt in self._held.values() if held_attempt.due_ms is None and self.chance(20)
        ]
        for held_attempt in due + forgotten:
            del self._held[held_attempt.fence]
        # Half of them are child processes that have crashed, which the worker reports.
        if exits := [[each.id, each.fence, "killed"] for each in forgotten if each.fence % 2]:
            self.request(lambda _reply: None, m.Progress, self._session, [], None, None, None, exits)
        if due:
            rows = [(held_attempt.id, held_attempt.fence, held_attempt.outcome) for held_attempt in due]
            self._recent_outcomes = (self._recent_outcomes + rows)[-20:]
            self._report(rows)
        elif self._recent_outcomes and self.chance(3):
            id, fence, outcome = self._recent_outcomes[self.random.below(len(self._recent_outcomes))]
            self._report([(id, fence, outcome if self.chance(60) else Outcome.FAIL)])

    def _report(self, rows: list[tuple[bytes, int, Outcome]]) -> None:
        """Report the outcomes in ``rows`` to the broker, and record the request for the simulation's checkers.

        Each row is (task ID, fencing token, outcome). Some results are padded to a large size, and some failures are
        permanent. These choices depend on the fencing token instead of randomness, so that a repeated report is
        identical. After a retryable error, the rows are queued to be resent.
        """
        session = self._session
        assert session is not None
        items, recorded_rows = [], []
        for id, fence, outcome in rows:
            text = f"{id.hex()}:{fence}"
            if self.workload.uses_advanced_features and fence % 16 == 0:
                text = text.ljust(LARGE_BYTES, ".")
            body: Any = None
            if outcome is Outcome.COMPLETE:
                body = ["text/plain", text.encode()]
            elif outcome is Outcome.FAIL:
                is_fatal = self.workload.uses_advanced_features and fence % 3 == 0
                # The fields are the error (type, message and traceback), whether it is permanent, and a retry delay.
                body = [["E", "asked to fail", ""], is_fatal, None]
            elif outcome is Outcome.SNOOZE:
                body = SNOOZE_MS
            elif outcome is Outcome.WAIT:
                body = self.waits.body(fence)
            items.append([id, fence, int(outcome), body])
            recorded_rows.append([id.hex(), fence, outcome.name.lower(), text if outcome is Outcome.COMPLETE else None])
        history_key = self.workload.recorder.call(self.name, "report", items=recorded_rows)
        self._awaiting_reply.append(rows)

        def on_reply(reply: Any) -> None:
            self._awaiting_reply.remove(rows)
            if isinstance(reply, m.ResultReply):
                answers = [ACCEPTED_ANSWERS[item] if isinstance(item, int) else "stale" for item in reply.items]
                self.workload.recorder.answered(history_key, index=reply.index, answers=answers)
            else:
                self.workload.recorder.answered(history_key, error=from_wire(reply.error).code)
                if from_wire(reply.error).retryable:
                    self._to_resend.append(rows)

        self.request(on_reply, m.TaskResult, session, items)
