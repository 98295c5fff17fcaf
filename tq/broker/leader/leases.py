"""Leases and sessions as the leader sees them: who has shown life, and when.

Heartbeats are not logged. This object is the leader's memory of them; what it concludes (a lease ran out, a
session is lost) is proposed by ``expire_leases`` and happens only when the log says so. A new leader knows
nothing of the past and gives every lease and session one full term.

Rules
- Lease time passes only while this node looks: a broker that was stopped (SIGSTOP, a suspended machine) does
  not find all leases expired at once, because its workers' heartbeats could not be heard meanwhile.
- All leases have the same length, so the order of renewal is the order of expiry: the order of a dict is the queue.
- Claims and results are signs of life of a session; only a heartbeat renews leases, by name.
- What was proposed to end is lost, whatever is heard of it afterwards: the entry takes it all the same, so a worker
  that were told to go on would do what another one does too.
- Every task has a lease and few have more to say: a lease is a tuple, and what is rare stands beside, by fence.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import attrs

from tq.errors import SessionLost
from tq.system import Clock

CLOCK_STEP_MS_MAX = 1_000  # a longer gap between two looks is taken as this
REPROPOSE_MS = 2_000


class Lease(NamedTuple):
    id: bytes
    session: bytes
    expires_ms: int  # in lease time


VERSION_CHARS: Final = 100

_new_tuple = tuple.__new__  # a third of the time of calling the class


@attrs.define
class WorkerSession:
    """A worker session. ``types``: with its features, see ``Feature``. ``key``: id of the key whose it is. ``stats`` is
    what its last heartbeat said; ``info`` what it said of itself when it registered.
    ``opened_wall_ms``: when it began, as far as this leader knows. ``ending_until_ms``: its end is proposed; not again
    before this."""

    name: str
    types: tuple[str, ...]
    queues: tuple[str, ...]
    expires_ms: int
    last_seen_wall_ms: int
    opened_wall_ms: int
    key: str | None = None
    ending_until_ms: int = 0
    stats: Mapping[str, Any] = attrs.field(factory=dict)
    info: Mapping[str, Any] = attrs.field(factory=dict)

    @property
    def is_draining(self) -> bool:
        """It ends, and may be killed before it has: that is no crash of what it holds."""
        return bool(self.stats.get("draining"))

    @property
    def versions(self) -> tuple[str, str]:
        """Versions of tq and of the user's code; empty: it has not said them."""
        info = self.info or self.stats
        return str(info.get("version", ""))[:VERSION_CHARS], str(info.get("app_version", ""))[:VERSION_CHARS]


class LeaseTable:
    def __init__(self, clock: Clock, lease_ms: int, session_ms: int) -> None:
        self._clock = clock
        self.lease_ms = lease_ms
        self.session_ms = session_ms
        self._time_ms = 0
        self._last_monotonic_ms = clock.monotonic_ms()
        self._leases: dict[int, Lease] = {}  # by fence, the next to run out first
        self._ending_until_ms: dict[int, int] = {}  # its end is proposed; not again before this
        self._progress: dict[int, dict[str, Any]] = {}  # what its handler said last
        self._optional_tables: tuple[dict[int, Any], ...] = (self._ending_until_ms, self._progress)
        self._cancel_grace_ms: dict[bytes, dict[int, int]] = {}  # by session and fence
        self._lease_counts: dict[bytes, int] = {}  # leases of each session
        self.sessions: OrderedDict[bytes, WorkerSession] = OrderedDict()

    # ---- the leader's term -------------------------------------------------------------------------

    def clear(self) -> None:
        self._leases.clear()
        for rare in self._optional_tables:
            rare.clear()
        self._cancel_grace_ms.clear()
        self._lease_counts.clear()
        self.sessions.clear()

    def open_session(
        self, session: bytes, name: str, types: Iterable[str], queues: Iterable[str], key: str | None = None
    ) -> None:
        now_ms = self._advance_time()
        if session in self.sessions:
            self.touch(session)
            return
        wall_ms = self._clock.wall_ms()
        self.sessions[session] = WorkerSession(
            name, tuple(types), tuple(queues), now_ms + self.session_ms, wall_ms, wall_ms, key
        )  # fmt: skip

    def close_session(self, session: bytes) -> None:
        self.sessions.pop(session, None)

    def add_leases(self, session: bytes, fence_first: int, ids: Sequence[bytes]) -> None:
        """Leases of these tasks, under this fence and the next ones."""
        due_ms = self._advance_time() + self.lease_ms
        self._leases.update(
            {fence: _new_tuple(Lease, (id, session, due_ms)) for fence, id in enumerate(ids, fence_first)}
        )
        self._lease_counts[session] = self._lease_counts.get(session, 0) + len(ids)

    def remove_leases(self, leases: Iterable[tuple[bytes, int]]) -> None:
        fences = [fence for _id, fence in leases]
        if self._cancel_grace_ms:
            self._forget_cancels(fences)
        for rare in self._optional_tables:
            if rare:
                for fence in fences:
                    rare.pop(fence, None)
        take = self._leases.pop
        holder, count = b"", 0  # most of them are one session's
        for fence in fences:
            lease = take(fence, None)
            if lease is None:
                continue
            if lease[1] is not holder:
                self._decrement_count(holder, count)
                holder, count = lease[1], 0
            count += 1
        self._decrement_count(holder, count)

    def mark_cancelled(self, fence: int, grace_ms: int) -> None:
        """From now on each heartbeat of the holder is answered with this cancel, until the lease is over."""
        lease = self._leases.get(fence)
        if lease is not None:
            self._cancel_grace_ms.setdefault(lease.session, {})[fence] = grace_ms

    def holder_key(self, id: bytes, fence: int) -> str | None:
        """Whose the session is that holds this task under this fence; None: nobody's, or there is no such lease."""
        lease = self._leases.get(fence)
        life = None if lease is None or lease.id != id else self.sessions.get(lease.session)
        return None if life is None else life.key

    def lease_counts(self) -> Mapping[bytes, int]:
        """How many leases each session has."""
        return self._lease_counts

    # ---- signs of life -----------------------------------------------------------------------------

    def touch(self, session: bytes) -> bool:
        """The session has shown life. False: it is not known (ended, or never was), or its end is proposed."""
        life = self.sessions.get(session)
        if life is None or life.ending_until_ms:
            return False
        life.expires_ms = self._advance_time() + self.session_ms
        life.last_seen_wall_ms = self._clock.wall_ms()
        self.sessions.move_to_end(session)
        return True

    def heartbeat(self, session: bytes, tasks: list[list[Any]]) -> tuple[list[list[Any]], list[list[Any]]]:
        """Renew the leases named. Returns (cancel: [id, fence, grace_ms], lost: [id, fence])."""
        due_ms = self._advance_time() + self.lease_ms
        leases = self._leases
        lost: list[list[Any]] = []
        for id, fence in tasks:
            lease = leases.get(fence)
            if lease is None or lease.session != session or lease.id != id or fence in self._ending_until_ms:
                lost.append([id, fence])
                continue
            del leases[fence]  # to the end of the queue
            leases[fence] = lease._replace(expires_ms=due_ms)
        self._update_start_time(session)
        cancels = sorted(self._cancel_grace_ms.get(session, {}).items())
        return [[leases[fence].id, fence, grace_ms] for fence, grace_ms in cancels], lost

    def _update_start_time(self, session: bytes) -> None:
        """A leader that is new has not seen it begin. What is told late makes it look younger."""
        life = self.sessions.get(session)
        uptime_ms = life.stats.get("uptime_ms") if life is not None else None
        if life is not None and isinstance(uptime_ms, int) and uptime_ms >= 0:
            life.opened_wall_ms = min(life.opened_wall_ms, max(0, self._clock.wall_ms() - uptime_ms))

    def record_progress(self, session: bytes, items: list[list[Any]]) -> None:
        """``[id, fence, done, total, note]`` each: the last word counts. What is no longer held is passed over."""
        at_ms = self._clock.wall_ms()
        for id, fence, done, total, note in items:
            lease = self._leases.get(fence)
            if lease is not None and lease.session == session and lease.id == id:
                self._progress[fence] = {"done": done, "total": total, "note": note, "at_ms": at_ms}

    def progress_of(self, fence: int) -> dict[str, Any] | None:
        """What the handler of this grant said last; None: nothing, since this node leads."""
        return self._progress.get(fence)

    # ---- conclusions -------------------------------------------------------------------------------

    def expired_leases(self, limit: int) -> list[list[object]]:
        """``[id, fence]`` of leases that ran out, and whose end is not proposed, nor that of their session."""
        now_ms = self._advance_time()
        due: list[list[object]] = []
        for fence, lease in self._leases.items():
            if lease.expires_ms > now_ms or len(due) == limit:
                break
            if self._ending_until_ms.get(fence, 0) <= now_ms and not self._is_ending(lease.session, now_ms):
                due.append([lease.id, fence])
        return due

    def expired_sessions(self, limit: int) -> list[bytes]:
        """Sessions without a sign of life for ``session_ms``, and whose end is not proposed: as many as hold ``limit``
        tasks (one without any counts as one), but one at least."""
        now_ms = self._advance_time()
        due: list[bytes] = []
        for session, life in self.sessions.items():
            if life.expires_ms > now_ms:
                break
            if life.ending_until_ms <= now_ms:
                limit -= self.session_weight(session)
                if limit < 0 and due:
                    break
                due.append(session)
        return due

    def draining_session(self, lease: Sequence[Any]) -> bytes | None:
        """The session of a lease that ``leases_due`` named, if it drains."""
        session = self._leases[lease[1]].session
        life = self.sessions.get(session)
        return session if life is not None and life.is_draining else None

    def session_weight(self, session: bytes) -> int:
        """What its end costs, in tasks."""
        return max(1, self._lease_counts.get(session, 0))

    def mark_ending(self, leases: Iterable[Sequence[Any]] = (), sessions: Iterable[bytes] = ()) -> None:
        """Their end is proposed. If they are still there after a while, it was lost, and they are due again."""
        until_ms = self._time_ms + REPROPOSE_MS
        for _id, fence in leases:
            self._ending_until_ms[fence] = until_ms
        for session in sessions:
            self.sessions[session].ending_until_ms = until_ms

    def __len__(self) -> int:
        return len(self._leases)

    def _decrement_count(self, session: bytes, count: int) -> None:
        if count:
            self._lease_counts[session] -= count
            if not self._lease_counts[session]:
                del self._lease_counts[session]

    def _is_ending(self, session: bytes, now_ms: int) -> bool:
        life = self.sessions.get(session)
        return life is not None and life.ending_until_ms > now_ms

    def _forget_cancels(self, fences: Iterable[int]) -> None:
        for fence in fences:
            lease = self._leases.get(fence)
            if lease is not None and lease.session in self._cancel_grace_ms:
                cancels = self._cancel_grace_ms[lease.session]
                cancels.pop(fence, None)
                if not cancels:
                    del self._cancel_grace_ms[lease.session]

    def _advance_time(self) -> int:
        """Lease time now. It never passes faster than the clock, and not while nobody looks."""
        monotonic_ms = self._clock.monotonic_ms()
        self._time_ms += min(monotonic_ms - self._last_monotonic_ms, CLOCK_STEP_MS_MAX)
        self._last_monotonic_ms = monotonic_ms
        return self._time_ms


def session_lost_error() -> SessionLost:
    return SessionLost("this worker session has expired or was closed. The worker must register again")
