"""An actor that runs accounts (``accounts.py``) as a durable worker would, and sometimes abandons them.

An account's arguments are the ledger of its earlier runs, and its step history has the entries of the current run.
"""

import json
import math
from typing import Any, Final

import attrs

from tq.model import signal_record, step_record
from tq.model.divergence import Cause, Divergence
from tq.model.enums import RUN_HEADER, Outcome, ReportOutcome
from tq.model.reports import RunOptions
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.protocol.grants import GrantRow, StepLogPage
from tq.sim.checkers.ledgers import RESOLUTION, RUN, Attempt
from tq.sim.workload.accounts import QUEUE, SIGNAL_NAME, TYPE
from tq.sim.workload.session_worker import Run, SessionWorker
from tq.sim.workload.shared import Workload

PRIORITIES: Final = (220, 150, 10)  # The priorities to which a task changes when it continues as new.
ROWS_PER_RUN: Final = 3
SLOTS: Final = 2
JSON: Final = "application/json"


@attrs.define
class _Run(Run):
    """An attempt of an account."""

    attempt: Attempt
    number: int
    earlier_entries: list[str]
    entries: list[str]  # One for each step record


class AccountWorker(SessionWorker[_Run]):
    """A worker for accounts."""

    is_fallback = False

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name, [TYPE], [QUEUE], SLOTS, is_fallback=self.is_fallback)
        self._log_ms = 0  # The latest log time in any reply

    def on_grants(self, grants: list[GrantRow]) -> None:
        for grant in grants:
            spec, fence = parse(grant.spec), grant.fence
            page = None if grant.step_log is None else StepLogPage.decode(grant.step_log)
            log_ms, rows = (None, []) if page is None else (page.log_ms, page.rows)
            assert page is None or page.cursor is None, "an account's step history fits into its grant"
            attempt = Attempt(spec.id, fence, self.workload.accounts.tick(), log_ms, is_fallback=self.is_fallback)
            self.workload.accounts.attempts.append(attempt)
            number = int(dict(spec.headers).get(RUN_HEADER, 1))
            entries = [_entry_of(row) for _time_ms, row in rows]
            run = self.runs[fence] = _Run(spec.id, fence, attempt, number, json.loads(bytes(spec.payload)), entries)
            self._choose_request(run)

    # ---- the task's function ----

    def _choose_request(self, run: _Run) -> None:
        id, is_draining = run.id, self.workload.is_draining
        if not is_draining and self._diverges(run):
            run.attempt.has_diverged = True
            name = f"{run.number}.{len(run.entries)}"
            self._report(run, Outcome.PAUSE, Divergence(len(run.entries) - 1, name, [name], Cause.BLOCKED).to_body())
        elif len(run.entries) >= ROWS_PER_RUN:
            has_options = run.number % 2
            options = [list(RunOptions(priority=PRIORITIES[run.number // 2 % len(PRIORITIES)]))] if has_options else []
            self._report(run, Outcome.CONTINUE, [JSON, _encode_ledger(run), *options])
        elif run.entries and not is_draining and self.chance(15):
            # Unread signals that came with a task to start must then move to that task.
            self._report(run, Outcome.COMPLETE, [JSON, _encode_ledger(run)])
        elif is_draining or self.chance(85):
            # A deadline that has passed makes the leader commit an entry before it reports an empty mailbox.
            until_ms = self._log_ms + self.random.below(200) if self._log_ms else None
            fields = (id, SIGNAL_NAME, 0, 0, until_ms, self.highest_index)
            run.request = (lambda reply: self._on_peek(run, reply), m.PeekSignal, fields)
        elif self.chance(70):
            self._report(run, Outcome.RELEASE, None)
        elif self.chance(70):
            self._report(run, Outcome.FAIL, [["E", "asked to fail", ""], False, None])
        else:
            del self.runs[run.fence]  # The lease expires, as after a crash.

    def _diverges(self, run: _Run) -> bool:
        """Return whether the task pauses with this history. Every try does so in the same way until it is resolved."""
        is_resolved = bool(run.entries) and run.entries[-1].startswith(RESOLUTION)
        return bool(run.entries) and not is_resolved and (run.id[0] + run.number + len(run.entries)) % 3 == 0

    def _on_peek(self, run: _Run, reply: m.PeekSignalReply) -> None:
        self._log_ms = reply.time_ms
        if reply.signal is not None:
            number, _time_ms, content_type, data = reply.signal
            self._store(run, signal_record.encode(b"", SIGNAL_NAME, 0, content_type, data, SIGNAL_NAME, number))
        elif self.workload.is_draining or self.chance(40):
            self._report(run, Outcome.COMPLETE, [JSON, _encode_ledger(run)])
        else:
            self._report(run, Outcome.WAIT, [[], None, True, [], [SIGNAL_NAME]])

    def _store(self, run: _Run, row: bytes) -> None:
        def on_reply(reply: m.AppendStepsReply) -> None:
            if isinstance(reply.items[0], int):
                run.attempt.has_stored = True
                run.entries.append(_entry_of(row))
                self._choose_request(run)
            else:
                del self.runs[run.fence]

        item = [run.id, run.fence, len(run.entries), row, None, True]
        run.request = (on_reply, m.AppendSteps, (self.session, [item]))

    def _report(self, run: _Run, outcome: Outcome, body: Any) -> None:
        def on_reply(reply: m.ResultReply) -> None:
            is_accepted = reply.items[0] in (ReportOutcome.APPLIED, ReportOutcome.ALREADY)
            run.attempt.has_paused = outcome is Outcome.PAUSE and is_accepted
            del self.runs[run.fence]

        run.request = (on_reply, m.TaskResult, (self.session, [[run.id, run.fence, int(outcome), body]]))


class FallbackAccountWorker(AccountWorker):
    """A fallback worker that connects once an account has paused, sometimes restarts, and fits most accounts."""

    is_fallback = True

    def act(self) -> None:
        history = self.workload.accounts
        if history.fallback_start == math.inf:
            if not any(attempt.has_paused for attempt in history.attempts):
                return
            history.fallback_start = history.tick()
        elif not self.workload.is_draining and self.chance(1):
            self.redeploy()
        super().act()

    def _diverges(self, run: _Run) -> bool:
        return (run.id[1] + ord(self.name[-1])) % 3 == 0 and super()._diverges(run)


def _entry_of(row: bytes) -> str:
    record = step_record.decode(row)
    return RESOLUTION + record.name if record.result is None else record.result.decode()


def _encode_ledger(run: _Run) -> bytes:
    return json.dumps([*run.earlier_entries, f"{RUN}{run.number}", *run.entries]).encode()
