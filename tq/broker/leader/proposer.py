"""Group commit: what waits becomes one log entry, and each command's answer finds its way back.

Rules
- At most one entry of ours is in flight. Commands that arrive meanwhile form the next one, so the load itself
  sets the size of the group: a lone command leaves at once, a thousand share one sync.
- An entry is closed at ENTRY_OPERATIONS_MAX tasks or ENTRY_TARGET_BYTES, and holds at least one command.
- Every command is answered exactly once: with its answer when this node applied the entry at the (term, index)
  it was proposed at; or with an error when that entry was lost, or leadership is. None hangs.
- The queue is bounded in commands and bytes; above that the caller gets Backpressure and nothing is kept.
- No entry has a format that a voter does not know (``broker/cluster/format_gate.py``): commands that need it are
  refused, each by itself. What only wants one, for its better rules, has it as soon as all know it.

Rejected: several entries in flight (no gain with one disk; harder answers), one entry a command (an eighth of
the throughput).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

import attrs

from tq import limits
from tq.broker.cluster.format_gate import FormatGate
from tq.broker.leader.submit_batching import Done, merge_submissions
from tq.broker.replica.log_time import LogTime
from tq.errors import Backpressure, BrokerUnavailable, NotLeader, PayloadTooLarge, TqError
from tq.raft.node import Node
from tq.statemachine import format_version
from tq.statemachine.apply import encode_entry
from tq.statemachine.commands import Command, SubmitGroups

FORMAT_OFFSET: Final = 1
"""An entry is an array of three, and its format one byte: it begins with 0x83, format."""

WORKFLOWS_FORMAT: Final = SubmitGroups.SINCE

Proposal = tuple[Command, int, int, Done]
"""Command, tasks it touches at most, its bytes roughly, whom to answer.

Done is called once with (answer, index); the answer is a TqError where the command was refused or lost.
"""


@attrs.frozen
class ProposerStatistics:
    queued_commands: int
    queued_bytes: int
    entries: int
    commands: int
    refused: int


class Proposer:
    """Collects commands on the leader. ``wake`` is called when there is something to propose."""

    def __init__(self, node: Node, log_time: LogTime, formats: FormatGate, wake: Callable[[], None]) -> None:
        self._node = node
        self._format_gate = formats
        self._log_time = log_time
        self._wake = wake
        self._queue: deque[Proposal] = deque()
        self._queued_bytes = 0
        self._in_flight: tuple[int, int, list[Done]] | None = None  # term, index, one per command
        self._entry_count = 0
        self._command_count = 0
        self._rejected_count = 0

    def propose(self, command: Command, operations: int, size: int, done: Done) -> None:
        """Queue a command.

        Args:
            operations: tasks it touches at most.
            size: its bytes in the entry, roughly.

        Raises:
            Backpressure: the queue is at its bound.
            NotLeader: this node does not lead.
        """
        if not self._node.is_leader:
            raise NotLeader("this node is not the leader. Nothing was changed", retry_after=0.1)
        if (
            len(self._queue) >= limits.PROPOSER_QUEUE_COMMANDS_MAX
            or self._queued_bytes + size > limits.PROPOSER_QUEUE_BYTES_MAX
        ):
            self._rejected_count += 1
            raise Backpressure(
                "the broker is overloaded: it has reached its limit of pending requests. Send fewer requests at a time",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )
        self._queue.append((command, operations, size, done))
        self._queued_bytes += size
        if self._in_flight is None:
            self._wake()

    def before_turn(self) -> bool:
        """Propose the next entry if none is in flight. While leadership is handed over, all waits: for the next leader
        (``leadership_lost``), or for this one if that comes to nothing.

        Returns whether somebody was refused, and has an answer that can leave.
        """
        if self._in_flight is not None or not self._queue or not self._node.is_leader:
            return False
        if self._node.transfer_target is not None:
            return False
        taken = self._take_batch()
        merged, data = self._encode_entry(taken)
        has_refused = False
        if data[FORMAT_OFFSET] > self._format_gate.allowed_format:
            known = self._reject_unsupported(taken)
            has_refused, taken = len(known) < len(taken), known
            if not taken:
                if self._queue:
                    self._wake()
                return True
            merged, data = self._encode_entry(taken)
        while len(data) > limits.ENTRY_BYTES_MAX:
            # Sizes are estimates of who proposes. One that was far too low must cost this entry, not the node.
            half = len(taken) // 2
            if half == 0:
                taken[0][3](_entry_too_large_error(len(data)), 0)
                if self._queue:
                    self._wake()
                return True
            self._requeue(taken[half:])
            del taken[half:]
            merged, data = self._encode_entry(taken)
        self._entry_count += 1
        self._command_count += len(taken)
        term, index = self._node.propose(data)
        self._in_flight = (term, index, [done for _command, done in merged])
        return has_refused

    def _encode_entry(self, taken: list[Proposal]) -> tuple[list[tuple[Command, Done]], bytes]:
        merged = merge_submissions([(item[0], item[3]) for item in taken])
        commands = [command for command, _done in merged]
        return merged, encode_entry(self._log_time.next_ms(), commands, self._format_for(commands))

    def _format_for(self, commands: list[Command]) -> int:
        least = format_version.required_format(commands)
        if least < WORKFLOWS_FORMAT or self._format_gate.allowed_format >= format_version.FORMATS[-1]:
            return least  # there is nothing to be wanted, or the state has it
        wanted = format_version.preferred_format(commands)
        return wanted if wanted > least and self._format_gate.format_error(wanted) is None else least

    def _reject_unsupported(self, taken: list[Proposal]) -> list[Proposal]:
        """Those that all voters know. The others are answered."""
        known: list[Proposal] = []
        for item in taken:
            refusal = self._format_gate.format_error(item[0].format)
            if refusal is None:
                known.append(item)
            else:
                item[3](refusal, 0)
        return known

    def _take_batch(self) -> list[Proposal]:
        """What goes into the next entry: one command, and those behind it that fit."""
        taken: list[Proposal] = []
        operations = entry_bytes = 0
        while self._queue:
            item = self._queue[0]
            if taken and (
                operations + item[1] > limits.ENTRY_OPERATIONS_MAX or entry_bytes + item[2] > limits.ENTRY_TARGET_BYTES
            ):
                break
            self._queue.popleft()
            taken.append(item)
            operations += item[1]
            entry_bytes += item[2]
        self._queued_bytes -= entry_bytes
        return taken

    def _requeue(self, items: list[Proposal]) -> None:
        self._queue.extendleft(reversed(items))
        self._queued_bytes += sum(item[2] for item in items)

    def on_applied(self, term: int, index: int, answers: list[object]) -> None:
        """This node applied the entry at ``index``: answer whoever proposed it, or tell them that it was lost."""
        if self._in_flight is None or self._in_flight[1] > index:
            return
        flight_term, flight_index, dones = self._in_flight
        self._in_flight = None
        if self._queue:
            self._wake()
        if (flight_term, flight_index) != (term, index):
            raise_for = _outcome_unknown_error("a new leader overwrote its log entry")
            for done in dones:
                done(raise_for, index)
            return
        for done, answer in zip(dones, answers, strict=True):
            done(answer, index)

    def on_leadership_lost(self, leader: str | None) -> None:
        """Answer all that waits: what is in flight is unknown, what was only queued was not done."""
        if self._in_flight is not None:
            dones = self._in_flight[2]
            self._in_flight = None
            for done in dones:
                done(_outcome_unknown_error("the leader changed during the request"), 0)
        waiting = list(self._queue)
        self._queue.clear()
        self._queued_bytes = 0
        for _command, _operations, _size, done in waiting:
            done(NotLeader("this node is no longer the leader. Nothing was changed", leader=leader), 0)

    @property
    def is_idle(self) -> bool:
        return self._in_flight is None and not self._queue

    @property
    def has_capacity(self) -> bool:
        """It is far from refusing anything."""
        return len(self._queue) < limits.PROPOSER_QUEUE_COMMANDS_MAX // 2

    @property
    def has_work(self) -> bool:
        return self._in_flight is None and bool(self._queue)

    def statistics(self) -> ProposerStatistics:
        return ProposerStatistics(
            len(self._queue), self._queued_bytes, self._entry_count, self._command_count, self._rejected_count
        )  # fmt: skip


def _outcome_unknown_error(why: str) -> TqError:
    return BrokerUnavailable(
        f"the outcome of the request is unknown: {why}. It is safe to send it again with the same IDs", retry_after=0
    )


def _entry_too_large_error(size: int) -> TqError:
    bound = limits.ENTRY_BYTES_MAX
    return PayloadTooLarge(
        f"this request needs a Raft log entry of {size:,} bytes, but the limit is {bound:,} bytes. Split it into "
        "smaller requests",
        detail={"field": "request", "value": size, "bound": bound},
    )
