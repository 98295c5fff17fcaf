"""Checks the guarantees of signals, pauses and continue-as-new against what the users of accounts recorded.

An *account* is a simulated durable task that receives signals. Its result is its *ledger*, which lists its signals,
resolutions and runs in order. ``workload/accounts.py`` has the actors. These are the rules:

    signal      An acknowledged signal is received once, or stays unread if no task had to be started for it. No other
                signal is received twice, and a rejected one is never received.
    reordered   A signal that was acknowledged before another one was sent is received first.
    diverged    A paused task does not run until it is resolved, is retried or is due for its automatic try. This
                holds until a fallback worker connects.
    resolved    An applied resolution appears once in the step history, and a rejected one never does.
    fallback    A fallback worker runs only a task that has diverged since it last progressed on a regular worker.
    continued   The runs of a task are numbered consecutively.
"""

import itertools
import math
from collections import Counter
from collections.abc import Container, Iterator
from typing import Final, Literal

import attrs

from tq.limits import FENCE_ORDINALS
from tq.sim.checkers.tasks import Violation

SIGNAL: Final = "signal "  # The prefixes of the entries in a ledger
RESOLUTION: Final = "resolution "
RUN: Final = "run "
AUTOMATIC_TRY_MS_MIN: Final = 11_250  # The first delay of 15 s, less the largest jitter

Verdict = Literal["applied", "rejected", "unknown"]


@attrs.define
class Request:
    """A request that is resent until it has a response. ``start`` and ``end`` are logical times."""

    start: int
    end: int = attrs.field(default=0, kw_only=True)
    index: int | None = attrs.field(default=None, kw_only=True)
    verdict: Verdict = attrs.field(default="unknown", kw_only=True)


@attrs.define
class SentSignal(Request):
    """A signal to the holder of the unique key ``key``. ``entry`` is its value, which is unique."""

    key: str
    entry: str
    is_with_start: bool
    receiver: bytes | None = None


@attrs.define
class Intervention(Request):
    """A manual retry or a resolution. ``entry`` is what it adds to the ledger, if anything.

    A resolution is *deferred* if it arrives while the task is running. It then applies when the task next pauses.
    """

    id: bytes
    is_retry: bool
    entry: str | None = None
    is_deferred: bool = False


@attrs.define
class Attempt:
    """A lease on an account. ``log_ms`` is the log time of its claim, which only a task with steps receives."""

    id: bytes
    fence: int
    granted: int  # The logical time at which the worker received it
    log_ms: int | None
    has_paused: bool = False
    is_fallback: bool = False
    has_diverged: bool = False  # Whether it has sent a pause, which may have been rejected or lost
    has_stored: bool = False


@attrs.frozen
class FinalAccount:
    """A completed account. ``fence`` is that of its last attempt, and ``unread`` lists its unread signals."""

    id: bytes
    key: str
    fence: int
    ledger: list[str]
    unread: list[str]


@attrs.define
class AccountHistory:
    """The records of one run. ``keys`` has the unique key of each account that a signal may have started."""

    keys: dict[bytes, str] = attrs.field(factory=dict)
    signals: list[SentSignal] = attrs.field(factory=list)
    interventions: list[Intervention] = attrs.field(factory=list)
    attempts: list[Attempt] = attrs.field(factory=list)
    fallback_start: float = math.inf  # The logical time at which a fallback worker first tried to connect
    _time: int = 0

    def tick(self) -> int:
        """Return the next logical time."""
        self._time += 1
        return self._time


def check_accounts(
    history: AccountHistory, accounts: list[FinalAccount], *, cancelled_ids: Container[bytes] = ()
) -> Iterator[Violation]:
    """Yield all violations.

    ``cancelled_ids`` has the tasks that the log shows were cancelled while running.
    """
    # A retry ignores unique keys, so two tasks may then hold one key and receive its signals independently.
    shared_keys = {history.keys[one.id] for one in history.interventions if one.is_retry}
    yield from _check_delivery(history, accounts)
    # A cancellation releases the key. If the task still completes, its replacement may already have later signals.
    released_keys = {key for id, key in history.keys.items() if id in cancelled_ids}
    yield from _check_order(history, accounts, shared_keys | released_keys)
    yield from _check_pauses(history)
    yield from _check_handovers(history)
    yield from _check_resolutions(history, accounts)
    for account in accounts:
        runs = [entry for entry in account.ledger if entry.startswith(RUN)]
        if runs != [f"{RUN}{number + 1}" for number in range(len(runs))]:
            yield Violation("continued", account.id.hex(), f"the task's runs were {runs}")


def _check_delivery(history: AccountHistory, accounts: list[FinalAccount]) -> Iterator[Violation]:
    received = Counter(entry for account in accounts for entry in account.ledger)
    unread = Counter(entry for account in accounts for entry in account.unread)
    for signal in history.signals:
        count = received[signal.entry] + unread[signal.entry]
        if not _is_possible(count, [signal]):
            yield Violation("signal", signal.key, f"{signal.entry} was {signal.verdict}, but exists {count} times")
        elif unread[signal.entry] and signal.is_with_start:
            yield Violation("signal", signal.key, f"{signal.entry} is unread, but no task was started for it")


def _check_order(history: AccountHistory, accounts: list[FinalAccount], shared_keys: set[str]) -> Iterator[Violation]:
    places = {entry: (account.fence, place) for account in accounts for place, entry in enumerate(account.ledger)}
    received = [signal for signal in history.signals if signal.entry in places]
    for first, second in itertools.combinations(received, 2):
        if first.key != second.key or first.verdict != "applied" or first.end > second.start:
            continue
        first_place, second_place = places[first.entry], places[second.entry]
        is_same_task = first.receiver == second.receiver and first_place[0] == second_place[0]
        if (is_same_task or first.key not in shared_keys) and second_place < first_place:
            yield Violation("reordered", first.key, f"{second.entry} overtook {first.entry}")


def _check_pauses(history: AccountHistory) -> Iterator[Violation]:
    for paused, after in itertools.pairwise(sorted(history.attempts, key=lambda attempt: (attempt.id, attempt.fence))):
        if not paused.has_paused or after.id != paused.id or paused.log_ms is None or after.log_ms is None:
            continue
        may_have_been_resumed = history.fallback_start < after.granted or any(
            one.start < after.granted and _can_end_pause(one, paused, history.attempts)
            for one in history.interventions
            if one.id == paused.id and one.verdict != "rejected"
        )
        if not may_have_been_resumed and after.log_ms < paused.log_ms + AUTOMATIC_TRY_MS_MIN:
            message = f"the task paused with fence {paused.fence}, but ran again with fence {after.fence}"
            yield Violation("diverged", paused.id.hex(), message)


def _check_handovers(history: AccountHistory) -> Iterator[Violation]:
    diverged: set[bytes] = set()
    for attempt in sorted(history.attempts, key=lambda attempt: attempt.fence):
        if attempt.log_ms is None:  # It has no history, so it may have continued as new.
            diverged.discard(attempt.id)
        if attempt.is_fallback and attempt.id not in diverged:
            message = f"a fallback worker ran the task with fence {attempt.fence}, although it had not diverged"
            yield Violation("fallback", attempt.id.hex(), message)
        if attempt.has_diverged:
            diverged.add(attempt.id)
        elif attempt.has_stored and not attempt.is_fallback:
            diverged.discard(attempt.id)


def _can_end_pause(intervention: Intervention, paused: Attempt, attempts: list[Attempt]) -> bool:
    """Return whether an intervention was recent enough to resume the task after the attempt ``paused``."""
    if intervention.index is None or intervention.index >= _claim_index(paused.fence):
        return True
    # A deferred resolution outlasts the attempts that were released or lost, but not one that paused.
    return intervention.is_deferred and not any(
        one.has_paused and one.fence < paused.fence and _claim_index(one.fence) > intervention.index
        for one in attempts
        if one.id == paused.id
    )


def _claim_index(fence: int) -> int:
    """Return the index of the log entry that issued a fencing token."""
    return fence // FENCE_ORDINALS


def _check_resolutions(history: AccountHistory, accounts: list[FinalAccount]) -> Iterator[Violation]:
    for account in accounts:
        requests = [one for one in history.interventions if one.id == account.id and one.entry is not None]
        stored = [entry for entry in account.ledger if entry.startswith(RESOLUTION)]
        for entry in sorted({*stored, *[one.entry or "" for one in requests]}):
            if not _is_possible(stored.count(entry), [one for one in requests if one.entry == entry]):
                yield Violation("resolved", account.id.hex(), f"{entry} is stored {stored.count(entry)} times")


def _is_possible(count: int, requests: list[Request]) -> bool:
    """Return whether requests for one effect can have caused it ``count`` times."""
    verdicts = {request.verdict for request in requests}
    return ("applied" in verdicts) <= count <= bool(verdicts - {"rejected"})
