"""Group commit: combines queued commands into one log entry, and delivers each command's result to its callback.

Invariants:

- Commands that arrive while the pipeline is full (``pipeline.py``) form the next entry, so the load determines the
  batch size: a single command is proposed immediately, and a thousand share one sync.
- A *held* command (``held_outcomes.py``) causes no entry until it is released, and joins any earlier entry.
- Commands are applied in the order in which they were queued.
- An entry has at least one command. It is closed at its cost limit (``entry_cost.py``) or ``ENTRY_TARGET_BYTES``.
- Every callback is called exactly once. It gets the command's result when this node applies the entry at the term and
  index at which it was proposed. It gets an error if that entry or leadership is lost.
- The queue is limited in commands and bytes. Beyond that, ``propose`` raises Backpressure and stores nothing.
- Every entry has at least the format ``OLDEST_LIVE``, so a leader's first entry raises an older state to it. Commands
  stay queued until ``cluster/old_node_guard.py`` allows that.
- No entry has a newer format that some voter cannot read (``cluster/format_gate.py``). Commands that need such a format
  are rejected individually.

One entry per command was rejected, because it reaches an eighth of the throughput.
"""

from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Final

import attrs

from tq import limits
from tq.broker.cluster.format_gate import FormatGate
from tq.broker.cluster.old_node_guard import OldNodeGuard
from tq.broker.leader.entry_cost import (
    WEIGHED_TASKS_MIN,
    build_unknown_outcome_error,
    estimate_weight,
    split_submission,
)
from tq.broker.leader.pipeline import Pipeline
from tq.broker.leader.submit_batching import Done, Proposal, merge_submissions
from tq.broker.replica.log_time import LogTime
from tq.errors import Backpressure, NotLeader, PayloadTooLarge, TqError
from tq.raft.node import Node
from tq.statemachine import format_version
from tq.statemachine.apply import encode_entry
from tq.statemachine.commands import Command, Submit

HELD_BYTES_MAX: Final = 16 * limits.KIB  # More would noticeably delay the command whose entry they join.


@attrs.frozen
class ProposerStatistics:
    queued_commands: int
    queued_bytes: int
    entries: int
    commands: int
    refused: int


class Proposer:
    """The leader's queue of commands, which it combines into Raft log entries.

    It calls ``wake`` when it has something to propose.

    Attributes:
        before_entry: Called just before an entry is formed. It may add commands.
        can_hold: Returns whether a command may wait for another command's entry. It is None while none may.
        held_count: The number of such commands, which are at the front of the queue.
        accepted_count: The number of commands that were ever queued.
        command_count: The number of commands in all entries. A caller that merges commands adds the others.
    """

    def __init__(
        self,
        node: Node,
        log_time: LogTime,
        format_gate: FormatGate,
        guard: OldNodeGuard,
        pipeline: Pipeline,
        wake: Callable[[], None],
    ) -> None:
        """``wake`` schedules the next iteration of the node's loop, which proposes the queued commands."""
        self.before_entry: Callable[[], None] = lambda: None
        self._is_forming_entry = False
        self.can_hold: Callable[[Command], bool] | None = None
        self.held_count = 0
        self.accepted_count = 0
        self._node = node
        self._format_gate = format_gate
        self._guard = guard
        self._log_time = log_time
        self._wake = wake
        self._queue: deque[Proposal] = deque()
        self._queued_bytes = 0
        self._pipeline = pipeline
        self._entry_count = 0
        self.command_count = 0
        self._rejected_count = 0

    def propose(self, command: Command, operations: int, size: int, done: Done) -> None:
        """Queue a command for the next entry.

        Args:
            operations: The maximum number of tasks that the command changes.
            size: The command's approximate size in bytes.
            done: Called once with the result and the entry's index. The result is a TqError if the command was rejected
                or lost.

        Raises:
            Backpressure: The queue is full.
            NotLeader: This node is not the leader.
        """
        if not self._node.is_leader:
            raise NotLeader("this node is not the leader", retry_after=0.1)
        if (
            len(self._queue) >= limits.PROPOSER_QUEUE_COMMANDS_MAX
            or self._queued_bytes + size > limits.PROPOSER_QUEUE_BYTES_MAX
        ):
            raise self.reject()
        if (
            operations >= WEIGHED_TASKS_MIN
            and isinstance(command, Submit)
            and command.specs
            and (weight := estimate_weight(command.specs)) > 1
        ):
            self._queue_costly(command, weight, size, done)
        else:
            self.accepted_count += 1
            self._queue.append(Proposal(command, operations, size, done))
            self._queued_bytes += size
        if (
            self.can_hold is not None
            and len(self._queue) == self.held_count + 1
            and self._queued_bytes <= HELD_BYTES_MAX
            and self.can_hold(command)
        ):
            self.held_count += 1
        elif not self._is_forming_entry and self._pipeline.has_slot:
            self._wake()

    def _queue_costly(self, command: Submit, weight: int, size: int, done: Done) -> None:
        for part, part_done in split_submission(command, weight, done):
            part_size = size if part is command else sum(map(len, part.specs))
            self.accepted_count += 1
            self._queue.append(Proposal(part, weight * len(part.specs), part_size, part_done))
            self._queued_bytes += part_size

    def reject(self) -> Backpressure:
        """Count a request that is rejected because of overload, and return its error."""
        self._rejected_count += 1
        return Backpressure(
            "the broker is overloaded: it has reached its limit of pending requests. Send fewer requests at a time",
            retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
        )

    @property
    def taken_count(self) -> int:
        """The number of accepted commands that have left the queue."""
        return self.accepted_count - len(self._queue)

    def held_commands(self) -> list[Command]:
        return [proposal.command for proposal in islice(self._queue, self.held_count)]

    def release(self) -> None:
        """Let the held commands form an entry."""
        if self.held_count:
            self.held_count = 0
            self._wake()

    def before_turn(self) -> bool:
        """Combine queued commands into the next Raft log entry and propose it, unless the pipeline is full.

        Return True if a command was rejected. The caller must then flush the connections to send the error response.

        During a leadership transfer, commands stay queued. They fail if the transfer succeeds, and are proposed if it
        does not.
        """
        if not self._queue or not self.has_work or not self._node.is_leader or self._node.transfer_target is not None:
            return False
        format_ = self._format_gate.entry_format
        is_old_format = format_ < format_version.FORMATS[-1]
        if is_old_format and not self._guard.may_write():
            return False
        self._pipeline.adapt_budget(self._node.leader_delivery_s)
        self.held_count = 0
        self._is_forming_entry = True  # The added commands need no further turn.
        self.before_entry()
        self._is_forming_entry = False
        batch, operations = self._take_batch()
        has_rejected = False
        if is_old_format:
            supported = self._reject_unsupported(batch)
            has_rejected, batch = len(supported) < len(batch), supported
            if not batch:
                # Nothing is proposed now, so schedule another turn for the remaining commands.
                if self._queue:
                    self._wake()
                return True
        callbacks, data = self._encode_entry(batch, format_)
        while len(data) > limits.ENTRY_BYTES_MAX:
            # The batch was sized from estimates, so the entry can be too large. Halve the batch until it fits. A single
            # command that is too large is rejected, so that it cannot stop the node.
            half = len(batch) // 2
            if half == 0:
                batch[0].done(_entry_too_large_error(len(data)), 0)
                if self._queue:
                    self._wake()
                return True
            self._requeue(batch[half:])
            del batch[half:]
            callbacks, data = self._encode_entry(batch, format_)
        self._entry_count += 1
        self.command_count += len(batch)
        term, index = self._node.propose(data)
        self._pipeline.add(term, index, callbacks, operations, len(data))
        if self._queue and self.has_work:
            self._wake()
        return has_rejected

    def _encode_entry(self, batch: list[Proposal], format_: int) -> tuple[list[Done], bytes]:
        """Encode a batch as one log entry, and return its callbacks and its bytes.

        The entry has the state's ``format_``, unless one of its commands needs a newer one.
        """
        commands, callbacks = merge_submissions(batch)
        if format_ < format_version.FORMATS[-1]:
            format_ = max(format_, format_version.required_format(commands))
        return callbacks, encode_entry(self._log_time.next_ms(), commands, format_)

    def _reject_unsupported(self, batch: list[Proposal]) -> list[Proposal]:
        """Reject the commands whose format some voter cannot read, and return the others."""
        supported: list[Proposal] = []
        for proposal in batch:
            rejection = self._format_gate.format_error(format_version.required_format([proposal.command]))
            if rejection is None:
                supported.append(proposal)
            else:
                # The log index is 0, because the command entered no entry.
                proposal.done(rejection, 0)
        return supported

    def _take_batch(self) -> tuple[list[Proposal], int]:
        """Take the first queued command, and as many following ones as fit. Return them and their operations."""
        queue, pipeline = self._queue, self._pipeline
        batch = [first := queue.popleft()]
        operations, entry_bytes = first.operations, first.size
        while (
            queue
            and operations + queue[0].operations <= pipeline.budget.operations_max - pipeline.operations
            and entry_bytes + queue[0].size <= limits.ENTRY_TARGET_BYTES
        ):
            batch.append(proposal := queue.popleft())
            operations += proposal.operations
            entry_bytes += proposal.size
        self._queued_bytes -= entry_bytes
        return batch, operations

    def _requeue(self, proposals: list[Proposal]) -> None:
        self._queue.extendleft(reversed(proposals))
        self._queued_bytes += sum(proposal.size for proposal in proposals)

    def on_applied(self, term: int, index: int, results: list[object]) -> None:
        """Deliver the results of an applied entry, and fail the entries in flight that other entries have replaced."""
        in_flight = self._pipeline.entries
        while in_flight and in_flight[0].log_index <= index:
            entry = self._pipeline.finish_oldest()
            if len(self._queue) > self.held_count:
                self._wake()
            if entry.term == term and entry.log_index == index:
                for done, result in zip(entry.callbacks, results, strict=True):
                    done(result, index)
            else:
                error = build_unknown_outcome_error("a new leader overwrote its log entry")
                for done in entry.callbacks:
                    done(error, index)

    def on_leadership_lost(self, leader: str | None) -> None:
        """Fail all commands. The outcome of those in flight is unknown, and the queued ones were not executed."""
        # Each callback receives a result and a log index. The index is 0, because no entry was applied.
        for entry in self._pipeline.clear():
            for done in entry.callbacks:
                done(build_unknown_outcome_error("the leader changed during the request"), 0)
        queued = list(self._queue)
        self._queue.clear()
        self._queued_bytes = self.held_count = 0
        for proposal in queued:
            proposal.done(NotLeader("this node is no longer the leader", leader=leader), 0)

    @property
    def is_idle(self) -> bool:
        return not self._pipeline.entries and not self._queue

    @property
    def has_capacity(self) -> bool:
        """Whether the queue is less than half full."""
        return len(self._queue) < limits.PROPOSER_QUEUE_COMMANDS_MAX // 2

    @property
    def has_work(self) -> bool:
        """Whether a queued command is ready for an entry, and the pipeline has room for it."""
        if len(self._queue) == self.held_count:
            return False
        if not self._pipeline.entries:
            return True
        first = self._queue[0]
        # A single voter appends nothing during a sync, so its commands may as well wait for one larger entry.
        return self._pipeline.has_room(first.operations, first.size) and not self._node.membership.is_only_voter

    def statistics(self) -> ProposerStatistics:
        return ProposerStatistics(
            len(self._queue), self._queued_bytes, self._entry_count, self.command_count, self._rejected_count
        )


class FastPath:
    """Runs the Raft node's loop directly after a batch of requests, because waking its task costs another loop pass."""

    def __init__(self, node: Node, wake: Callable[[], None]) -> None:
        """``wake`` schedules the next iteration of the Raft node's loop, which proposes the queued commands."""
        self._node = node
        self._wake = wake
        self._is_reading = False  # ``run_batch`` is handling requests.
        self._has_queued_command = False  # Those requests have queued a command, so the Raft node's loop must run.

    def request_turn(self) -> None:
        """Make the Raft node's loop run soon, because a command is waiting to be proposed."""
        if self._is_reading:
            self._has_queued_command = True
        else:
            self._wake()

    def run_batch(self, handle_requests: Callable[[], None]) -> None:
        """Call ``handle_requests``, and then propose the commands that it has queued."""
        self._is_reading, self._has_queued_command = True, False
        try:
            handle_requests()
        finally:
            self._is_reading = False
        if self._has_queued_command:
            (self._node.run_now or self._wake)()


def _entry_too_large_error(size: int) -> TqError:
    bound = limits.ENTRY_BYTES_MAX
    return PayloadTooLarge(
        f"this request needs a Raft log entry of {size:,} bytes, but the limit is {bound:,} bytes. Split it into "
        "smaller requests",
        detail={"field": "request", "value": size, "bound": bound},
    )
