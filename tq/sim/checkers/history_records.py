"""The records of the requests and responses in a test run (a history), and their JSON lines format.

A *history* is written by the broker's users (clients, workers and handlers), never by the broker itself. Each request
has two lines, matched by ``by`` and ``op``: a *call* before it is sent and a *return* after its response. A call
without a return has an unknown outcome, because the request timed out or its writer was killed. A writer can be killed
in the middle of a line, so an incomplete last line is ignored.

    {"op": 7, "by": "c1", "t": 120, "call": "submit", "tasks": [[id, content, type, queue, priority, timed, more?],
        ...]}
    {"op": 7, "by": "c1", "t": 180, "index": 31, "answers": ["created", ["duplicate", id of the holder], ...]}
    {"op": 8, "by": "w1", "t": 190, "call": "claim"}
    {"op": 8, "by": "w1", "t": 210, "index": 33, "grants": [[id, fence, attempt, crashes, checkpoint?, takes?,
        remembers?], ...]}
    {"op": 3, "by": "w1", "t": 212, "call": "take", "id": id, "fence": 33792, "rows": [[id, state, body], ...]}
    {"op": 2, "by": "w1", "t": 215, "call": "keep", "id": id, "fence": 33792, "number": 1, "data": "..." | null}
    {"op": 2, "by": "w1", "t": 218, "index": 34, "answer": "applied" | "already" | "stale"}
    {"op": 4, "by": "w1", "t": 212, "call": "recall", "id": id, "fence": 33792, "rows": ["...", ...]}
    {"op": 5, "by": "w1", "t": 216, "call": "remember", "id": id, "fence": 33792, "number": 0, "data": "...", "further":
        false, "undo": id | null}
    {"op": 5, "by": "w1", "t": 219, "index": 34, "answer": "applied" | "already" | "stale"}
    {"op": 9, "by": "w1", "t": 220, "call": "report", "items": [[id, fence, outcome, body], ...]}
    {"op": 9, "by": "w1", "t": 240, "index": 35, "answers": ["applied", ...]}
    {"op": 3, "by": "c1", "t": 250, "call": "read", "id": id, "min_index": 35, "linear": false}
    {"op": 3, "by": "c1", "t": 260, "index": 36, "state": "completed", "fence": 33792}
    {"op": 5, "by": "c1", "t": 265, "call": "list", "min_index": 36}
    {"op": 5, "by": "c1", "t": 266, "index": 36, "rows": [[id, state, fence], ...]}
    {"op": 4, "by": "c1", "t": 270, "call": "cancel" | "retry" | "purge", "ids": [id, ...]}
    {"op": 4, "by": "c1", "t": 280, "index": 38, "states": ["cancelled", ...]} | {..., "error": "INVALID_STATE"}
    {"op": 7, "by": "c1", "t": 272, "call": "update", "ids": [id], "delay_ms": 500}
    {"op": 6, "by": "c1", "t": 275, "call": "queue", "queue": "left", "paused": true}
    {"op": 6, "by": "c1", "t": 285, "index": 39}
    {"op": 1, "by": "h1", "t": 200, "call": "run", "id": id, "fence": 33792, "attempt": 1, "crashes": 0}
    {"op": 1, "by": "h1", "t": 201, "outcome": "complete", "body": "..."}
    {"final": id, "state": "completed", "fence": 33792, "attempt": 1, "crashes": 0, "reason": null, "body": "...",
     "fences": [...], "outcomes": [...], "dropped": 0}

Fields and calls:

- ``t`` is a time in nanoseconds, from a monotonic clock that all writers share. IDs are hexadecimal.
- ``run`` is written by a handler inside a real worker. It records the grant and the handler's result, because the
  worker that reports the result writes no history.
- ``content`` is any string that is equal for equal tasks.
- ``timed`` is true if the task's position in its queue is not determined by its submission, as for a delayed task.
- ``more`` has any of the keys "delay_ms", "expires", "deadline", "key" (the idempotency key), "unique", "after" and
  "takes". "after" lists the task's dependencies as [id, condition] pairs, as in its spec. "takes" lists the IDs of its
  inputs in order.
- ``takes`` in a grant is true if the grant had inputs. The ``take`` call lists them after all pages have arrived.
  ``remembers`` and ``recall`` do the same for the steps of earlier attempts.
- ``keep`` stores a checkpoint, and ``remember`` stores a step.
- ``fences`` and ``outcomes`` describe the task's attempt history, oldest first and without rejected outcomes.

In the parsed records, ``start`` is when a request was sent, ``end`` is when its response arrived (None if none did),
and ``index`` is the log index in that response. A *grant* is a lease on a task, and ``fence`` is its fencing token.
"""

import json
from collections.abc import Iterable
from typing import Any

import attrs

ACCEPTED = ("created", "duplicate")
REJECTED = ("queue_full", "too_large", "invalid", "not_done")
NO_PROGRESS = "in vain"
RECEIVE_INPUTS = "take"  # The values of "call" whose meaning is not obvious
RECEIVE_STEPS = "recall"
STORE_STEP = "remember"
STORE_CHECKPOINT = "keep"


@attrs.frozen
class Submit:
    """One task in a submit request. ``answer`` is None if the outcome is unknown."""

    by: str
    start: int
    end: int | None
    index: int | None
    id: str
    content: str
    type: str
    queue: str
    priority: int
    timed: bool
    answer: str | None
    holder: str | None = None  # The ID of the existing task that the response referred to
    delay_ms: int = 0
    expires: bool = False
    deadline: bool = False
    key: str | None = None
    unique: str | None = None
    after: Iterable[Iterable[Any]] = ()
    takes: Iterable[str] = ()
    error: str | None = None  # The code of an error that reported that the whole request had no effect
    policy: str = ""  # The options that ``content`` leaves out, because a repeat may or may not have to match them

    @property
    def is_rejected(self) -> bool:
        """Whether the caller was assured that this request has not created the task."""
        return self.error is not None or self.answer in REJECTED

    @property
    def is_accepted(self) -> bool:
        """Whether the broker confirmed that a task with this ID exists.

        A duplicate that refers to a different task (``holder``) does not count.
        """
        return self.answer in ACCEPTED and self.holder in (None, self.id)


@attrs.frozen
class Grant:
    """A task attempt assigned to a worker.

    ``start`` is None if the time of the claim is unknown. ``ran`` is true if a handler recorded the grant.
    """

    by: str
    start: int | None
    end: int
    index: int | None
    id: str
    fence: int
    attempt: int
    crashes: int
    ran: bool
    checkpoint: tuple[str | None] | None = None  # The checkpoint received, or None if not recorded
    has_inputs: bool | None = None  # None if not recorded
    has_steps: bool | None = None  # None if not recorded


@attrs.frozen
class InputsReceived:
    """The results of other tasks that a worker received for an attempt. Each row is (ID, state, body)."""

    id: str
    fence: int
    rows: tuple[tuple[str, str, str | None], ...]


@attrs.frozen
class StepsReceived:
    """The steps of earlier attempts that a worker received for an attempt."""

    id: str
    fence: int
    rows: tuple[str, ...]


@attrs.frozen
class StepWrite:
    """A request to store a step. ``answer`` is None if the outcome is unknown. ``further`` marks a step as progress."""

    by: str
    start: int
    end: int | None
    index: int | None
    id: str
    fence: int
    number: int
    data: str
    further: bool
    undo: str | None  # The ID of the compensation task
    answer: str | None

    @property
    def is_acknowledged(self) -> bool:
        """Whether the broker confirmed that the step is stored, by this request or an earlier copy of it."""
        return self.answer in ("applied", "already")


@attrs.frozen
class CheckpointWrite:
    """A request to store a checkpoint. ``answer`` is None if the outcome is unknown."""

    by: str
    start: int
    end: int | None
    index: int | None
    id: str
    fence: int
    number: int
    data: str | None
    answer: str | None

    @property
    def position(self) -> tuple[int, int]:
        """The checkpoint's place in the task's order: the attempt's fencing token, and then its number."""
        return self.fence, self.number

    @property
    def is_acknowledged(self) -> bool:
        """Whether the broker confirmed that this checkpoint or a later one is stored."""
        return self.answer in ("applied", "already")


@attrs.frozen
class Report:
    """One attempt outcome in a report request.

    ``answer`` is None if the response is unknown. For a suspension, ``body`` is ``NO_PROGRESS`` if the attempt got no
    further than earlier attempts.
    """

    by: str
    start: int
    end: int | None
    index: int | None
    id: str
    fence: int
    outcome: str
    body: str | None
    answer: str | None


@attrs.frozen
class Read:
    """A read that received a response. ``state`` is None if the task was not found."""

    by: str
    start: int
    end: int
    min_index: int
    index: int
    id: str
    state: str | None
    fence: int
    linear: bool = False  # Whether the client asked for a linearizable read


@attrs.frozen
class Change:
    """A request to cancel, retry, update or purge one task.

    ``end`` is None if the outcome is unknown. ``state`` is the resulting state, and ``error`` is the code of a
    rejection.
    """

    verb: str
    by: str
    start: int
    end: int | None
    id: str
    index: int | None = None
    state: str | None = None
    error: str | None = None
    delay_ms: int = 0  # The delay that an update has set


@attrs.frozen
class PauseChange:
    """A request to pause or resume a queue. It took effect at or before ``index``, which is None if that is unknown."""

    by: str
    start: int
    end: int | None
    index: int | None
    queue: str
    paused: bool


@attrs.frozen
class FinalState:
    """A task's state at the end of the run. ``dropped`` counts the attempts trimmed from its attempt history."""

    id: str
    state: str
    fence: int
    attempt: int
    crashes: int
    reason: str | None
    body: str | None
    fences: tuple[int, ...]
    outcomes: tuple[str, ...] = ()
    dropped: int = 0
    has_unwound: bool = False  # Whether it may have run again for its `finally` and `with` blocks.


@attrs.frozen
class SeenIndex:
    """The log index in a response, with the writer that received it and the request's start and end times."""

    by: str
    start: int
    end: int
    index: int


@attrs.define
class History:
    submits: list[Submit] = attrs.field(factory=list)
    grants: list[Grant] = attrs.field(factory=list)
    inputs_received: list[InputsReceived] = attrs.field(factory=list)
    checkpoint_writes: list[CheckpointWrite] = attrs.field(factory=list)
    steps_received: list[StepsReceived] = attrs.field(factory=list)
    step_writes: list[StepWrite] = attrs.field(factory=list)
    reports: list[Report] = attrs.field(factory=list)
    reads: list[Read] = attrs.field(factory=list)
    changes: list[Change] = attrs.field(factory=list)
    settings: list[PauseChange] = attrs.field(factory=list)
    finals: list[FinalState] = attrs.field(factory=list)
    seen: list[SeenIndex] = attrs.field(factory=list)


class BadHistory(ValueError):
    """An error for lines that are not a valid history. It indicates a bug in the test harness, not in the broker."""


def parse(files: Iterable[Iterable[str]]) -> History:
    """Merge the lines of all writers, given as one iterable per writer, into a history. Raises ``BadHistory``."""
    history = History()
    for lines in files:
        _parse_file(history, lines)
    return history


def _parse_file(history: History, lines: Iterable[str]) -> None:
    """Add the lines of one client or worker to ``history``. Raises ``BadHistory`` for an invalid line.

    The process may have been killed while writing, so the last line may be incomplete.
    """
    open_calls: dict[tuple[str, int], dict[str, Any]] = {}
    torn_line: str | None = None
    for line in lines:
        if torn_line is not None:
            raise BadHistory(
                f"only a writer's last line may be incomplete, but this line is not JSON: {torn_line[:120]!r}"
            )
        try:
            record = json.loads(line)
        except ValueError:
            torn_line = line
            continue
        if "final" in record:
            history.finals.append(_parse_final(record))
            continue
        key = (record["by"], record["op"])
        if "call" in record:
            if key in open_calls:
                raise BadHistory(f"call {key} is recorded twice")
            open_calls[key] = record
        elif key in open_calls:
            _add_call(history, open_calls.pop(key), record)
        else:
            raise BadHistory(f"return {key} has no matching call")
    for call in open_calls.values():
        _add_call(history, call, None)


def _parse_final(record: dict[str, Any]) -> FinalState:
    return FinalState(
        record["final"],
        record["state"],
        record["fence"],
        record["attempt"],
        record["crashes"],
        record["reason"],
        record["body"],
        tuple(record["fences"]),
        tuple(record.get("outcomes", ())),
        record.get("dropped", 0),
    )


def _add_call(history: History, call: dict[str, Any], response: dict[str, Any] | None) -> None:
    """Add the records of one request to ``history``, one per task. ``response`` is None if none was recorded."""
    sender, start, operation = call["by"], call["t"], call["call"]
    end = None if response is None else response["t"]
    index = None if response is None else response.get("index")
    if end is not None and index is not None:
        history.seen.append(SeenIndex(sender, start, end, index))
    if operation == "submit":
        history.submits += _parse_submits(call, response, end, index)
    elif operation == "claim":
        history.grants += _parse_grants(call, response, end, index)
    elif operation == RECEIVE_INPUTS:
        history.inputs_received.append(
            InputsReceived(call["id"], call["fence"], tuple([(*row,) for row in call["rows"]]))
        )
    elif operation == RECEIVE_STEPS:
        history.steps_received.append(StepsReceived(call["id"], call["fence"], tuple(call["rows"])))
    elif operation == STORE_STEP:
        item_response = None if response is None else response.get("answer")
        row = {name: call[name] for name in ("id", "fence", "number", "data", "further", "undo")}
        history.step_writes.append(StepWrite(sender, start, end, index, **row, answer=item_response))
    elif operation == STORE_CHECKPOINT:
        item_response = None if response is None else response.get("answer")
        write_fields = (call["id"], call["fence"], call["number"], call["data"])
        history.checkpoint_writes.append(CheckpointWrite(sender, start, end, index, *write_fields, item_response))
    elif operation == "report":
        responses = _item_responses(response, len(call["items"]))
        for (key, fence, outcome, body), item_response in zip(call["items"], responses, strict=True):
            history.reports.append(Report(sender, start, end, index, key, fence, outcome, body, item_response))
    elif operation == "read":
        if response is not None and end is not None and index is not None:
            fence = response.get("fence") or 0
            linear = call.get("linear", False)
            read = Read(sender, start, end, call["min_index"], index, call["id"], response["state"], fence, linear)
            history.reads.append(read)
    elif operation == "list":
        if response is not None and end is not None and index is not None:
            for key, state, fence in response["rows"]:
                history.reads.append(Read(sender, start, end, call["min_index"], index, key, state, fence))
    elif operation == "run":
        crashes = call.get("crashes", 0)
        history.grants.append(
            Grant(sender, None, start, None, call["id"], call["fence"], call["attempt"], crashes, ran=True)
        )
        if response is not None:
            key, fence = call["id"], call["fence"]
            report = Report(sender, response["t"], None, None, key, fence, response["outcome"], response["body"], None)
            history.reports.append(report)
    elif operation in ("cancel", "retry", "update", "purge"):
        delay_ms = call.get("delay_ms", 0)
        error = None if response is None else response.get("error")
        states = [None] * len(call["ids"]) if response is None or "states" not in response else response["states"]
        for key, state in zip(call["ids"], states, strict=True):
            history.changes.append(Change(operation, sender, start, end, key, index, state, error, delay_ms))
    elif operation == "queue":
        history.settings.append(PauseChange(sender, start, end, index, call["queue"], call["paused"]))
    else:
        raise BadHistory(f"unknown call {operation!r}")


def _parse_submits(
    call: dict[str, Any], response: dict[str, Any] | None, end: int | None, index: int | None
) -> list[Submit]:
    """Return a record for each task in a recorded submit request. ``end`` and ``index`` come from its response.

    A task's row may end with a dictionary of optional fields. Its answer is either an outcome, or a pair of an outcome
    and the ID of the existing task that caused it, as for a duplicate.
    """
    submits = []
    for row, answer in zip(call["tasks"], _item_responses(response, len(call["tasks"])), strict=True):
        # ``is_order_exempt`` excludes the task from the check of the order in which tasks start.
        id, content, type_, queue, priority, is_order_exempt, *optional = row
        outcome, existing_id = (answer, None) if answer is None or isinstance(answer, str) else answer
        task_fields = (id, content, type_, queue, priority, is_order_exempt, outcome, existing_id)
        submits.append(Submit(call["by"], call["t"], end, index, *task_fields, **(optional[0] if optional else {})))
    return submits


def _parse_grants(
    call: dict[str, Any], response: dict[str, Any] | None, end: int | None, index: int | None
) -> list[Grant]:
    """Return a record for each task that a worker received in response to a recorded claim request.

    A row may omit its last three fields: the checkpoint, and whether the task came with inputs and with earlier steps.
    A recorded checkpoint is wrapped in a tuple, to distinguish "no checkpoint" from "not recorded".
    """
    grants = []
    for id, fence, attempt, crashes, *optional in [] if response is None else response.get("grants", []):
        checkpoint = (optional[0],) if optional else None
        has_inputs, has_steps = [*optional[1:], None, None][:2]
        fields = (call["by"], call["t"], end or 0, index, id, fence, attempt, crashes)
        grants.append(Grant(*fields, ran=False, checkpoint=checkpoint, has_inputs=has_inputs, has_steps=has_steps))
    return grants


def _item_responses(response: dict[str, Any] | None, count: int) -> list[Any]:
    """Return the response for each item of a request. All are None if the request failed or received no response."""
    if response is None or "answers" not in response:
        return [None] * count
    responses: list[Any] = response["answers"]
    return responses
