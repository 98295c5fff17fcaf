"""A harness that applies the same entries to the real state machine and the reference model, and compares them.

All entries go through ``Pair.apply``, which compares the responses. ``check`` compares everything that a user can see
of each task, and ``indexes.check`` inspects the tables. Differences are tolerated only where the specification allows
them: a jittered backoff within its bounds, and which of several holders of a unique key is reported.
"""

from collections.abc import Sequence
from dataclasses import astuple
from typing import Any

from tests.simulation.statemachine import indexes, model_crons, model_key_values, query_checks
from tests.simulation.statemachine.model import Model, StaleOrAlready
from tests.simulation.statemachine.model_formats import lowest_format
from tq.errors import TqError, from_wire
from tq.model.enums import JOB_OPERATIONS, ReportOutcome, State, SubmitOutcome
from tq.model.named_limits import GrantedLimits
from tq.model.positions import GRANT_LIMITS, GRANT_SPEC
from tq.model.task_spec import parse
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.decode import decode
from tq.statemachine.durable import signals
from tq.statemachine.limits import key_limits
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.results import ApplyResult
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter
from tq.store import keys
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore
from tq.store.tables import Table

START_MS = 1_700_000_000_000  # The log time at the start of every test


class Harness:
    def __init__(self) -> None:
        self.store = MemoryStore()
        self.machine = StateMachine(self.store.txn)
        self.model = Model(self._queue_id, lambda *fields: signals._digest(list(fields)))
        self.index = 0
        self.time_ms = START_MS
        self.entries: list[tuple[int, bytes]] = []
        self.last_fence = -1

    def apply(self, commands: Sequence[c.Command]) -> ApplyResult:
        """Apply one entry at ``time_ms`` to the state machine and the model, and compare the responses."""
        self._fire_key_timers()
        if self.model.retention.size_limit or any(isinstance(command, c.FinishedBytesSet) for command in commands):
            self.model.retention.sizes = indexes.read_sizes(self.store.txn)
        configured = self.model.key_limits.configured
        self.model.key_limits.discarded = {key for key in configured if not self._stores_key(*key)}
        applied = self._apply(commands)
        if any(isinstance(command, c.Advance) and command.kind == c.Timer.TOMBSTONE for command in commands):
            self.model.retention.stored_tombstones = indexes.read_tombstones(self.store.txn)
        answers = [job_status(answer) for answer in applied.responses]
        holders = [self._unique_key_holders(command) for command in commands]
        self.model.choices.requests = self._chosen_requests(commands, answers)
        self.model.choices.hooks = indexes.read_hooks(self.store.txn, self.machine.time_ms)
        expected_responses = self.model.apply(self.index, self.time_ms, commands, answers)
        for queue in list(self.model.fairness.next_ordinals):
            if self.machine.queue_number(queue) is None:
                self.model.fairness.forget(queue)
        self._adopt_jitter()
        assert applied.index == self.index
        assert applied.time_ms == self.model.time, "log time"
        self.time_ms = self.model.time
        for command, actual, expected, held in zip(commands, answers, expected_responses, holders, strict=True):
            assert responses_match(command, actual, expected, held), (
                f"{command}\n  answers {normalize(actual)}\n  wanted  {normalize(expected)}"
            )
        for _, fence, _ in applied.granted:
            assert fence > self.last_fence, "a fence fell"
            self.last_fence = fence
        return applied

    def _apply(self, commands: Sequence[c.Command]) -> ApplyResult:
        self.index += 1
        # The first entry gives the state the newest rules. They also apply to the lower formats that 0.14.0 writes.
        raw = encode_entry(self.time_ms, commands, lowest_format(commands) if self.entries else FORMAT)
        self.entries.append((self.index, raw))
        return self.machine.apply(self.index, raw)

    def _stores_key(self, kind: str, queue: str, key: str) -> bool:
        if (number := self.machine.queue_number(queue)) is None:
            return False
        id = key_limits.limit_id(key_limits.RATE if kind == "rate" else key_limits.SLOTS, number, key)
        return self.store.txn.get(Table.KEYS, keys.key_limit(id)) is not None

    def _fire_key_timers(self) -> None:
        """Fire the state machine's key limit timers. The model has none, because it checks the time directly."""
        now_ms = max(self.time_ms, self.machine.time_ms)
        for kind in indexes.KEY_LIMIT_TIMERS:
            while (due := queries.next_due_ms(self.store.txn, kind, self.machine.settings)) and due <= now_ms:
                self._apply([c.Advance(int(kind), 500, 0)])

    def restart(self) -> None:
        """Recreate the state machine from its store, as after a crash."""
        self.machine = StateMachine(self.store.txn)

    def check(self) -> None:
        """Check that all visible state matches the model, and that the tables are consistent."""
        for id in self.model.tasks:
            actual, expected = indexes.read_task(self.store.txn, id), self.expected_view(id)
            assert actual == expected, f"{id!r}\n  shows  {actual}\n  wanted {expected}"
        indexes.check(self.store.txn, set(self.model.tasks), set(self.model.tombstones))
        indexes.check_sessions(self.store.txn, self.model)
        indexes.check_order(self.store.txn, self.model)
        indexes.check_groups(self.store.txn, self.model)
        query_checks.check(self.store.txn, self.model, self.machine.settings)
        model_crons.check(self.store.txn, self.model)
        model_key_values.check(self.store.txn, self.model)
        self.model.named_limits.check(self.store.txn)
        hooks = [view for type_ in sorted(self.machine.hooks.by_type) for view in self.machine.hooks.views(type_)]
        assert [(v["type"], v["queue"], set(v["states"]), v["workers"]) for v in hooks] == self.model.hooks.views()

    def expected_view(self, id: bytes) -> dict[str, Any]:
        task = self.model.tasks[id]
        return {
            "state": task.state,
            "attempt": task.attempt,
            "crashes": task.crashes,
            "snoozes": task.snoozes,
            "fence": task.fence,
            "cancelling": task.cancelling,
            "reason": task.reason,
            "due_ms": task.due,
            "deadline_ms": task.deadline,
            "expires_ms": None if task.is_expiry_paused else task.expires,
            "ended_ms": task.ended,
            "result": task.result,
            "history": task.history,
            "checkpoint": None if task.checkpoint is None else task.checkpoint[2],
            "memory": task.step_log,
            "mailbox": [astuple(signal) for signal in task.mailbox],
            "pause": task.pause and (task.pause.fence, task.pause.tries, task.pause.body),
            "values": [[name, value.version, value.content_type, value.data] for name, value in task.values.items()],
        }

    def count_lines(self) -> list[str]:
        return indexes.count_lines(self.store.txn, self.machine.queue_name)

    def digest(self) -> bytes:
        return state_digest(self.store.txn)

    def _adopt_jitter(self) -> None:
        """Check that each jittered backoff is within its bounds, and copy it to the model."""
        for id, task in self.model.tasks.items():
            if task.due_bounds is not None:
                earliest, latest = task.due_bounds
                seen = indexes.read_task(self.store.txn, id)
                assert seen is not None
                due = seen["due_ms"]
                assert due is not None, f"{id!r} does not wait"
                assert earliest <= due <= latest, f"{id!r} waits until {due}, not {earliest} to {latest}"
                self.model.adopt_due_time(id, due)

    def _chosen_requests(self, commands: Sequence[c.Command], answers: list[Any]) -> dict[bytes, Any]:
        """Return the step's request with which each reported task is queued, or has started again in this entry."""
        requests = {}
        for command, answer in zip(commands, answers, strict=True):
            if type(command) is c.Report:
                requests |= {id: indexes.read_request(self.store.txn, id) for id, *_ in command.items}
            elif isinstance(command, c.Claim) and isinstance(answer, list):
                for grant in filter(lambda grant: len(grant) > GRANT_LIMITS, answer):
                    requests[parse(grant[GRANT_SPEC]).id] = GrantedLimits.from_wire(grant[GRANT_LIMITS] or ()).prepaid
        return requests

    def _queue_id(self, queue: str) -> bytes:
        """Return the ID that a queue's timers use. The state machine assigns it, so the model cannot know it."""
        return keys.U32.pack(self.machine.queue_number(queue) or 0).ljust(16, b"\0")

    def _unique_key_holders(self, command: c.Command) -> set[bytes]:
        """Return the tasks that hold a unique key before the command."""
        if not isinstance(command, c.Submit | c.SubmitGroups):
            return set()
        return {id for id, task in self.model.tasks.items() if task.spec.unique is not None}


# ---- response comparison -----------------------------------------------------------------------------


def job_filter(fields: dict[str, Any]) -> list[object]:
    return Filter.from_map(fields).to_command()


def job_status(answer: Any) -> Any:
    """Return the fields of a bulk operation's status that also exist in the first log format."""
    if not isinstance(answer, dict) or "stopped_by" not in answer:
        return answer
    return [
        answer["operation"],
        JOB_OPERATIONS.index(answer["verb"]),
        answer["done"],
        answer["matched"],
        bool(answer["end"]),
    ]


def normalize(answer: Any) -> Any:
    """Return a response with its errors replaced by codes and its enums by numbers."""
    if isinstance(answer, TqError):
        return f"<{answer.code}>"
    if isinstance(answer, list | tuple):
        if len(answer) == 7 and isinstance(answer[0], str) and isinstance(answer[1], str):
            return f"<{from_wire(list(answer)).code}>"
        return [normalize(item) for item in answer]
    return int(answer) if isinstance(answer, int) and not isinstance(answer, bool) else answer


def responses_match(command: c.Command, actual: Any, expected: Any, held: set[bytes]) -> bool:
    if isinstance(command, c.Audited) and not isinstance(expected, TqError):
        return responses_match(decode(command.command), actual, expected, held)
    has_groups = isinstance(command, c.SubmitGroups) or (isinstance(command, c.SubmitScoped) and command.groups)
    if isinstance(command, c.Submit) and not has_groups and isinstance(actual, list) and isinstance(expected, list):
        return all(
            _submit_items_match(raw, g, w, held)
            for raw, g, w in zip(command.specs, normalize(actual), normalize(expected), strict=True)
        )
    if has_groups and isinstance(actual, list) and isinstance(expected, list):
        items = zip(command.specs, normalize(actual[0]), normalize(expected[0]), strict=True)
        return normalize(actual[1]) == normalize(expected[1]) and all(
            _submit_items_match(raw, g, w, held) for raw, g, w in items
        )
    if isinstance(command, c.NamesForget):
        return bool(isinstance(actual, bool) and expected is None)  # The progress per command is unspecified.
    if isinstance(command, c.JobStep) and isinstance(actual, list) and isinstance(expected, list):
        return bool(normalize(actual[:4]) == normalize(expected[:4]))  # Model.check_job_finished checks the rest.
    if isinstance(command, c.Report) and isinstance(actual, list):
        return len(actual) == len(expected) and all(
            normalize(g) == normalize(w) or (isinstance(w, StaleOrAlready) and g == ReportOutcome.ALREADY)
            for g, w in zip(actual, expected, strict=True)
        )
    return bool(normalize(actual) == normalize(expected))


def _submit_items_match(raw: bytes, actual: Any, expected: Any, held: set[bytes]) -> bool:
    if actual == expected:
        return True
    # Several tasks in backoff can hold one pending-scope unique key, and the response may report any of them.
    if actual != 0 and expected != 0 and actual[0] == expected[0] == SubmitOutcome.DUPLICATE:
        unique = parse(raw).unique
        return unique is not None and actual[2] in held and expected[2] in held and actual[2] != parse(raw).id
    return False


def state_of(pair: Harness, id: bytes) -> State | None:
    task = pair.model.tasks.get(id)
    return None if task is None else task.state
