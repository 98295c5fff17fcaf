"""Checks that a read returns the state at the log index in its response, and that indexes never decrease.

This is the ``read`` rule.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator

from tq.sim.checkers.history_records import History, Read
from tq.sim.checkers.tasks import FINISHED, TaskHistory, Violation


def check_reads(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Yield a violation for each stale or inconsistent read."""
    yield from _check_monotonic_reads(history)
    yield from _check_linearizable_reads(history)
    for key, task in tasks.items():
        for read in task.reads:
            yield from _check_read(read, task)
        yield from _check_one_state_per_index(key, task)
        yield from _check_final_states_persist(key, task)


def _check_read(read: Read, task: TaskHistory) -> Iterator[Violation]:
    """Check that a read reflects every change acknowledged at or before its index."""
    if read.index < read.min_index:
        yield Violation(
            "read", read.id, f"a read was served at index {read.index}, below its min_index {read.min_index}"
        )
    # The task was not found. That is wrong if it had been accepted by then, unless it may have been purged.
    if read.state is None:
        accepted = [s for s in task.submits if s.is_accepted and s.index is not None and s.index <= read.index]
        if accepted and not task.may_have_had("purge"):
            yield Violation(
                "read",
                read.id,
                f"the task was not found at index {read.index}, but was accepted at index {accepted[0].index}",
            )
        return
    # Each lease of the task (a grant) raises its fencing token (`fence`). A later read must not show a lower token.
    for grant in task.grants:
        if grant.index is not None and grant.index <= read.index and read.fence < grant.fence:
            yield Violation(
                "read",
                read.id,
                f"a read at index {read.index} shows fence {read.fence}, but fence {grant.fence} was already granted",
            )
    for report in task.reports:
        # "already" means that the broker had applied an earlier copy of the worker's report.
        applied = report.outcome == "complete" and report.answer in ("applied", "already")
        if applied and report.index is not None and report.index <= read.index and read.state != "completed":
            yield Violation(
                "read",
                read.id,
                f"a read at index {read.index} shows {read.state}, but the task completed at index {report.index}",
            )


def _check_one_state_per_index(id: str, task: TaskHistory) -> Iterator[Violation]:
    """Check that all reads of a task at one index agree, and that its fencing token never decreases."""
    observed = sorted((read.index, read.fence, read.state) for read in task.reads if read.state is not None)
    for (index, fence, state), (next_index, next_fence, next_state) in itertools.pairwise(observed):
        if index == next_index and (fence, state) != (next_fence, next_state):
            yield Violation(
                "read",
                id,
                f"reads at index {index} disagree: {state} with fence {fence}, and {next_state} with fence "
                f"{next_fence}",
            )
    fences_by_index = sorted((read.index, read.fence) for read in task.reads if read.state is not None)
    for (index, fence), (next_index, next_fence) in itertools.pairwise(fences_by_index):
        if next_fence < fence:
            yield Violation(
                "read", id, f"the fence decreased from {fence} at index {index} to {next_fence} at index {next_index}"
            )


def _check_final_states_persist(id: str, task: TaskHistory) -> Iterator[Violation]:
    """Check that a task stays in a final state once a client has seen that state in a read or a cancellation response.

    Later reads and the state at the end of the run are both compared. At most one violation is reported.
    """
    observed_finals = [(read.index, read.state, read.fence) for read in task.reads if read.state in FINISHED]
    for change in task.changes:
        if change.verb == "cancel" and change.state in FINISHED and change.index is not None:
            # A cancellation response has no fencing token. 0 stands for an unknown token.
            observed_finals.append((change.index, change.state, 0))
    is_retried = task.may_have_had("retry")
    final = task.final
    for index, final_state, fence in observed_finals:
        # Retrying a dependency revives a skipped task. A manual retry revives a task in any final state except
        # "completed".
        if final_state == "skipped" or (is_retried and final_state != "completed"):
            continue
        differing = [
            read for read in task.reads if read.index >= index and _differs(read.state, read.fence, final_state, fence)
        ]
        if differing:
            observed = f"{differing[0].state} with fence {differing[0].fence} at index {differing[0].index}"
            yield Violation(
                "read", id, f"the task was {final_state} with fence {fence} at index {index}, but then {observed}"
            )
        elif final is not None and _differs(final.state, final.fence, final_state, fence):
            yield Violation(
                "outcome",
                id,
                f"the task was {final_state} with fence {fence} at index {index}, but is {final.state} with fence "
                f"{final.fence} at the end",
            )
        else:
            continue
        return


def _differs(state: str | None, fence: int, end: str | None, end_fence: int) -> bool:
    """Return whether an observed ``state`` and fencing token contradict the final state ``end`` and its token.

    A ``state`` of None means that the task was not found, which is no contradiction because it may have been purged.
    ``end_fence`` is 0 if it is unknown, and the tokens are then not compared.
    """
    return state is not None and (state != end or (fence != end_fence and end_fence != 0))


def _check_monotonic_reads(history: History) -> Iterator[Violation]:
    """Check that no client receives a lower log index than it had already seen when it sent the request."""
    by_client: defaultdict[str, list[tuple[int, int, int]]] = defaultdict(list)
    for seen in history.seen:
        by_client[seen.by].append((seen.start, seen.end, seen.index))
    for client, answers in by_client.items():
        responses = [(end, index) for _start, end, index in answers]
        for index, highest in _find_stale_requests(responses, ((start, index) for start, _end, index in answers)):
            yield Violation(
                "read", client, f"the client received a response at index {index} after it had seen index {highest}"
            )


def _check_linearizable_reads(history: History) -> Iterator[Violation]:
    """Check that no linearizable read was served below a log index that any client had already seen.

    Reads that returned "not found" are ignored, because that response contains no index. The index recorded for them is
    only the highest one that the reading client had seen.
    """
    # Both collections hold (time, log index) pairs.
    responses = [(seen.end, seen.index) for seen in history.seen]
    linearizable_reads = {(read.start, read.index) for read in history.reads if read.linear and read.state is not None}
    for index, highest in _find_stale_requests(responses, linearizable_reads):
        yield Violation(
            "read", "", f"a linearizable read was served at index {index} after a client had seen index {highest}"
        )


def _find_stale_requests(
    responses: Iterable[tuple[int, int]], requests: Iterable[tuple[int, int]]
) -> Iterator[tuple[int, int]]:
    """Find the requests that were served at a lower log index than a response that had arrived before they started.

    ``responses`` has (arrival time, log index) pairs, and ``requests`` has (start time, log index) pairs. For each such
    request, yield its log index and the highest one that had been received.
    """
    sorted_responses = sorted(responses)
    received_count, highest = 0, 0
    for start, index in sorted(requests):
        while received_count < len(sorted_responses) and sorted_responses[received_count][0] < start:
            highest = max(highest, sorted_responses[received_count][1])
            received_count += 1
        if index < highest:
            yield index, highest
