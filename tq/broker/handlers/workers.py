"""What workers say: that they are there and alive, that they want tasks, and how far those are or how they ended.

Sessions, claims, results, checkpoints and memories are commands; signs of life and progress are the leader's memory.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs

from tq import limits
from tq.broker.authz import secret_scan
from tq.broker.authz.auditing import Auditor
from tq.broker.authz.queue_filter import find_hidden_leases, find_hidden_specs, merge_hidden, redact_outcomes
from tq.broker.core.deferred_replies import make_responder, run_or_send_error
from tq.broker.core.request_limits import ITEM_BYTES, check_batch_bytes, check_range, text_bytes
from tq.broker.core.requester import Requester
from tq.broker.leader.leadership import Leadership
from tq.broker.leader.leases import WorkerSession, session_lost_error
from tq.broker.replica.replica import Replica
from tq.config import LeasesSection
from tq.errors import BrokerUnavailable, NotFound, TqError
from tq.model.enums import COMPLETE, FAIL, WAIT
from tq.protocol import messages as m
from tq.protocol.outcomes import AWAITED_BYTES
from tq.statemachine import commands
from tq.statemachine.views import last_log_lines
from tq.system import Random
from tq.util.redact import mask_secrets

JITTER_SEED_MAX = 1 << 32


@attrs.frozen(eq=False)
class WorkerHandlers:
    _replica: Replica
    _leadership: Leadership
    _lease_config: LeasesSection  # what a worker is told when it registers
    _random: Random
    _auditor: Auditor
    _add_marker: Callable[..., None]  # in the history

    # ---- sessions ----------------------------------------------------------------------------------

    def register(self, asker: Requester, message: m.RegisterWorker) -> None:
        types, queues = message.types, message.queues
        check_range("types", len(types), 1, limits.SESSION_TYPES_MAX)
        check_range("queues", len(queues), 1, limits.SESSION_QUEUES_MAX)

        def reply(_answer: Any, index: int) -> m.Message:
            life = self._leadership.leases.sessions.get(message.session)
            if life is not None:
                life.info = secret_scan.mask_values(message.info)
                self._mark_new_version(life)
            times = self._lease_config
            return m.RegisterReply(message.rid, index, times.lease_ms, times.heartbeat_ms, times.session_ms)

        opened, key = (message.session, message.name, types, queues), asker.principal.key
        self._leadership.propose(
            commands.SessionOpen(*opened) if key is None else commands.KeySessionOpen(*opened, key),
            1,
            64 + text_bytes(types) + text_bytes(queues),
            make_responder(asker, message.rid, reply),
        )

    def _mark_new_version(self, life: WorkerSession) -> None:
        """A version of tq, or one of the user's code, that no other worker runs, explains a bend in the history."""
        version, app_version = runs = life.versions
        if any(runs) and all(
            other is life or other.versions != runs for other in self._leadership.leases.sessions.values()
        ):
            self._add_marker("workers", version=version, app_version=app_version)

    def deregister(self, asker: Requester, message: m.DeregisterWorker) -> None:
        rid = message.rid
        self._leadership.propose(
            commands.SessionClose(message.session),
            limits.SESSION_TASKS_MAX,
            32,
            make_responder(asker, rid, lambda _answer, index: m.DeregisterReply(rid, index)),
        )

    def heartbeat(self, asker: Requester, message: m.Heartbeat) -> None:
        life = self._touch_session(message.session)
        life.stats = secret_scan.mask_values(message.stats)
        cancel, lost = self._leadership.leases.heartbeat(message.session, message.tasks)
        asker.send(m.HeartbeatReply(message.rid, cancel, lost, self._replica.machine.should_drain(message.session)))

    def drain(self, asker: Requester, message: m.DrainWorker) -> None:
        """Names are of people, so two sessions may have one."""
        wanted, seen, rid = message.worker, asker.principal.queues, message.rid
        session_id = wanted.replace("-", "").lower()
        sessions = [
            session
            for session, life in self._leadership.leases.sessions.items()
            if (wanted == life.name or session_id == session.hex()) and not seen.find_hidden(life.queues)
        ]
        left = list(sessions)

        def go_on(answer: object = None, index: int = 0) -> None:
            """One after the other, so that there is one answer."""
            if isinstance(answer, TqError) and not isinstance(answer, NotFound):  # else it has ended meanwhile
                asker.send_error(rid, answer)
            elif left:
                command = commands.SessionDrain(left.pop())
                run_or_send_error(asker, rid, lambda: self._auditor.propose(asker, command, 1, 32, go_on))
            else:
                asker.send(m.DrainWorkerReply(rid, index, sessions))

        go_on()

    # ---- tasks -------------------------------------------------------------------------------------

    def claim(self, asker: Requester, message: m.ClaimTask) -> None:
        session = message.session
        life = self._touch_session(session)
        self._leadership.lease_holders.set_connection(session, asker)
        queues = tuple(message.queues) or life.queues
        fields, slots = (session, message.seq, list(queues), message.max_n), message.slots
        claim = commands.Claim(*fields) if slots is None else commands.ClaimAhead(*fields, slots)
        self._leadership.claims.claim(asker, message.rid, claim, queues, life.types, message.wait_ms)

    def give_up(self, asker: Requester, message: m.GiveUp) -> None:
        """Nobody waits for that request any more: it is answered, and what a claim was granted goes back."""
        forget = asker.on_close.pop(message.request, None)
        if forget is not None:
            forget()
            asker.send_error(message.request, BrokerUnavailable("the client abandoned this request"))
        elif message.claim is not None:
            session, seq = message.claim
            self._leadership.claims.give_up(asker, message.request, session, seq)
        asker.send(m.GiveUpReply(message.rid))

    def report(self, asker: Requester, message: m.TaskResult) -> None:
        rid = message.rid
        check_range("items", len(message.items), 1, limits.BATCH_TASKS_MAX)
        self._leadership.leases.touch(message.session)
        items, strange = self._split_hidden(asker, message.items)
        if not items:
            asker.send(m.ResultReply(rid, self._replica.applied_index, merge_hidden(items, strange)))
            return
        items = redact_outcomes(self._replica.txn, asker, items)
        size = awaited = 0
        for item in items:
            body = item[3]
            if item[2] == WAIT:
                awaited += len(body[0])
                size += limits.ID_BYTES * sum(map(len, body[3:]))
            elif item[2] == COMPLETE:
                size += len(body[1])
            elif item[2] == FAIL:
                body[0] = [mask_secrets(text) for text in body[0]]
                size += sum([len(text.encode()) for text in body[0]])
        size += awaited * AWAITED_BYTES
        check_batch_bytes("items", size, "results")
        self._leadership.propose(
            commands.Report(message.session, items, self._random.below(JITTER_SEED_MAX)),
            len(items) + awaited,
            size + len(items) * ITEM_BYTES,
            make_responder(
                asker, rid, lambda answers, index: m.ResultReply(rid, index, merge_hidden(answers, strange))
            ),
        )

    def progress(self, asker: Requester, message: m.Progress) -> None:
        self._touch_session(message.session)
        items = [[*rest, note and mask_secrets(note)] for *rest, note in message.items]
        self._leadership.leases.record_progress(message.session, items)
        if message.last_lines:
            self._store_last_lines(asker, message.last_lines)
        asker.send(m.ProgressReply(message.rid))

    def _store_last_lines(self, asker: Requester, items: list[Any]) -> None:
        machine, txn = self._replica.machine, self._replica.txn
        if machine.format < commands.NotesChange.SINCE:
            return  # Log lines are no reason to raise the format, which would prevent a rollback.
        keep_ms = min(last_log_lines.KEEP_MS_MAX, machine.settings.dead_keep_ms)
        notes: list[Any] = [
            [int(commands.NoteAction.SET), key, value, keep_ms]
            for id, fence, text in self._split_hidden(asker, items)[0]
            for key, value in last_log_lines.notes_for(txn, id, fence, mask_secrets(text)).items()
        ]
        if notes:
            size = sum([len(note[1]) + len(note[2]) + ITEM_BYTES for note in notes])
            self._leadership.propose(commands.NotesChange(notes), len(notes), size, lambda _answer, _index: None)

    def checkpoint(self, asker: Requester, message: m.Checkpoint) -> None:
        rid = message.rid
        check_range("items", len(message.items), 1, limits.SESSION_TASKS_MAX)
        self._leadership.leases.touch(message.session)
        items, strange = self._split_hidden(asker, message.items)
        if not items:
            asker.send(m.CheckpointReply(rid, self._replica.applied_index, merge_hidden(items, strange)))
            return
        size = sum([len(data or b"") for _id, _fence, _number, data in items])
        check_batch_bytes("items", size, "checkpoints")
        self._leadership.propose(
            commands.Checkpoint(items),
            len(items),
            size + len(items) * ITEM_BYTES,
            make_responder(
                asker, rid, lambda answers, index: m.CheckpointReply(rid, index, merge_hidden(answers, strange))
            ),
        )

    def append_steps(self, asker: Requester, message: m.Remember) -> None:
        rid, items = message.rid, message.items
        check_range("items", len(items), 1, limits.BATCH_TASKS_MAX)
        self._leadership.leases.touch(message.session)
        undos = [item[4] for item in items if item[4] is not None]
        if undos:
            for refused in (
                *secret_scan.check_specs(undos).values(),
                *find_hidden_specs(self._replica.txn, asker, undos).values(),
            ):
                raise refused
        size = sum([len(item[3]) for item in items]) + sum(map(len, undos))
        check_batch_bytes("items", size, "step records")
        items, strange = self._split_hidden(asker, items)
        if not items:
            machine = self._replica.machine
            asker.send(m.RememberReply(rid, machine.index, machine.time_ms, merge_hidden(items, strange)))
            return

        def reply(answer: Any, index: int) -> m.Message:
            time_ms, answers = answer
            return m.RememberReply(rid, index, time_ms, merge_hidden(answers, strange))

        self._leadership.propose(
            commands.Remember(items), len(items), size + len(items) * ITEM_BYTES, make_responder(asker, rid, reply)
        )

    def _split_hidden(self, asker: Requester, items: list[Any]) -> tuple[list[Any], dict[int, Any]]:
        """Those of tasks that exist for who asks, and by place what the others are answered.

        Raises PermissionDenied: a worker with another key has one.
        """
        strange = find_hidden_leases(self._replica.txn, self._leadership.leases, asker, items)
        return [item for place, item in enumerate(items) if place not in strange] if strange else items, strange

    def _touch_session(self, session: bytes) -> WorkerSession:
        """It has shown life. Raises SessionLost."""
        if not self._leadership.leases.touch(session):
            raise session_lost_error()
        return self._leadership.leases.sessions[session]
