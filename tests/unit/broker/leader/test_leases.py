"""Tests for the leader's table of sessions and leases."""

import pytest

from tq.broker.leader.leases import CLOCK_STEP_MS_MAX, REPROPOSE_MS, LeaseTable
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom

LEASE_MS = 3_000
SESSION_MS = 4_000
A, B = b"A" * 16, b"B" * 16
T1, T2, T3 = (bytes([number]) * 16 for number in (1, 2, 3))


class Rig:
    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.leases = LeaseTable(self.clock, LEASE_MS, SESSION_MS)
        self.leases.open_session(A, "a", ["work"], ["default"])
        self.leases.open_session(B, "b", ["work"], ["default"])

    def advance_ms(self, by_ms: int) -> None:
        """Advance the time in small steps, reading lease time as a running broker does."""
        while by_ms > 0:
            step = min(by_ms, 50)
            self.clock.advance_ms(step)
            self.leases._advance_time()
            by_ms -= step

    def due(self, limit: int = 100) -> list[int]:
        """Return the expired leases, and mark their expiry as proposed."""
        due = self.leases.expired_leases(limit)
        self.leases.mark_ending(due)
        return [fence for _id, fence in due]

    def silent(self, limit: int = 10) -> list[bytes]:
        """Return the expired sessions, and mark their expiry as proposed."""
        due = self.leases.expired_sessions(limit)
        self.leases.mark_ending(sessions=due)
        return due


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_lease_expires_after_its_duration(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.advance_ms(LEASE_MS - 1)
    assert rig.due() == []
    rig.advance_ms(1)
    assert rig.leases.expired_leases(100) == [[T1, 11]]


def test_heartbeat_renews_the_listed_leases(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.leases.add_leases(A, 12, [T2])
    rig.advance_ms(2_000)
    assert rig.leases.heartbeat(A, [[T1, 11]]) == ([], [])
    rig.advance_ms(1_000)
    assert rig.due() == [12]
    rig.advance_ms(1_999)
    assert 11 not in rig.due()
    rig.advance_ms(1)
    assert 11 in rig.due()


def test_claims_and_results_renew_no_lease(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.advance_ms(2_000)
    assert rig.leases.touch(A)
    rig.advance_ms(1_000)
    assert rig.due() == [11]


def test_heartbeat_reports_lost_leases(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.leases.add_leases(B, 12, [T2])
    rig.leases.remove_leases([(T1, 11)])
    cancel, lost = rig.leases.heartbeat(A, [[T1, 11], [T2, 12], [T3, 99], [T1, 12]])
    assert cancel == []
    assert lost == [[T1, 11], [T2, 12], [T3, 99], [T1, 12]]


def test_fence_must_match_its_task(rig):
    rig.leases.add_leases(A, 11, [T1])
    assert rig.leases.heartbeat(A, [[T2, 11]])[1] == [[T2, 11]]


def test_lease_of_another_session_is_not_renewed(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.advance_ms(2_900)
    rig.leases.heartbeat(B, [[T1, 11]])
    rig.advance_ms(100)
    assert rig.due() == [11]


def test_cancel_is_repeated_until_the_lease_ends(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.leases.add_leases(A, 12, [T2])
    rig.leases.mark_cancelled(12, 500)
    assert rig.leases.heartbeat(A, [[T1, 11], [T2, 12]])[0] == [[T2, 12, 500]]
    assert rig.leases.heartbeat(A, [])[0] == [[T2, 12, 500]], "the worker may have missed the first reply"
    rig.leases.remove_leases([(T2, 12)])
    assert rig.leases.heartbeat(A, [[T1, 11]])[0] == []
    rig.leases.mark_cancelled(12, 500)  # A late one has no effect.


def test_proposed_expiry_is_repeated_only_after_a_delay(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.advance_ms(LEASE_MS)
    assert rig.due() == [11]
    rig.advance_ms(REPROPOSE_MS - 50)
    assert rig.due() == []
    rig.advance_ms(50)
    assert rig.due() == [11]
    rig.leases.remove_leases([(T1, 11)])
    rig.advance_ms(REPROPOSE_MS)
    assert rig.due() == []


def test_expired_leases_are_returned_in_slices(rig):
    rig.leases.add_leases(A, 0, [T1] * 10)
    rig.advance_ms(LEASE_MS)
    assert rig.due(4) == [0, 1, 2, 3]
    assert rig.due(4) == [4, 5, 6, 7]
    assert rig.due(4) == [8, 9]


def test_session_expires_without_activity(rig):
    rig.advance_ms(2_000)
    rig.leases.heartbeat(A, [])
    assert rig.leases.touch(B)
    rig.advance_ms(2_000)
    assert rig.silent() == [A], "the request handler, not heartbeat(), extends the session"
    rig.advance_ms(2_000)
    assert rig.silent() == [A, B]


def test_expired_sessions_are_limited_by_their_weight(rig):
    more = [bytes([number]) * 16 for number in range(4)]
    for session in more:
        rig.leases.open_session(session, "c", [], [])
    rig.leases.add_leases(A, 0, [T1] * 7)
    rig.leases.add_leases(more[0], 20, [T1] * 3)
    rig.leases.add_leases(more[1], 30, [T1] * 3)
    rig.leases.remove_leases([(T1, 31), (T1, 32), (T1, 99)])
    rig.advance_ms(SESSION_MS)
    assert [rig.silent(5) for _ in range(4)] == [[A], [B, more[0], more[1]], more[2:], []]


def test_lease_is_lost_once_its_expiry_is_proposed(rig):
    """The entry ends it regardless, so a worker that continued would duplicate another's work."""
    rig.leases.add_leases(A, 11, [T1])
    rig.advance_ms(LEASE_MS)
    assert rig.leases.expired_leases(100) == [[T1, 11]]
    assert rig.leases.heartbeat(A, [[T1, 11]]) == ([], []), "it was not proposed because the queue was full"
    rig.advance_ms(LEASE_MS)
    assert rig.due() == [11]
    assert rig.leases.heartbeat(A, [[T1, 11]]) == ([], [[T1, 11]])
    assert rig.silent() == [A, B]
    assert not rig.leases.touch(A)


def test_lease_counts_follow_grants_and_releases(rig):
    rig.leases.add_leases(A, 11, [T1, T2])
    rig.leases.add_leases(B, 13, [T3])
    assert rig.leases.lease_counts() == {A: 2, B: 1}
    rig.leases.remove_leases([(T1, 11), (T3, 13)])
    rig.leases.remove_leases([(T1, 11)])
    assert dict(rig.leases.lease_counts()) == {A: 1}


def test_unknown_session_cannot_be_touched(rig):
    rig.leases.close_session(A)
    assert not rig.leases.touch(A)
    assert rig.leases.heartbeat(A, [[T1, 11]]) == ([], [[T1, 11]])


def test_reopening_extends_a_session(rig):
    rig.advance_ms(2_000)
    rig.leases.open_session(A, "a", ["work"], ["default"])
    rig.advance_ms(2_000)
    assert rig.silent() == [B]


def test_new_leader_derives_session_age_from_uptime(rig):
    lifecycle, now_ms = rig.leases.sessions[A], rig.clock.wall_ms()
    for uptime_ms in (60_000, 59_000, "long", -1, True):
        lifecycle.stats = {"uptime_ms": uptime_ms}
        rig.leases.heartbeat(A, [])
        assert lifecycle.opened_wall_ms == now_ms - 60_000


def test_paused_broker_does_not_expire_all_leases(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.advance_ms(500)
    rig.clock.advance_ms(3_600_000)
    assert rig.due() == []
    assert rig.leases.expired_sessions(10) == []
    rig.advance_ms(LEASE_MS - 500 - CLOCK_STEP_MS_MAX - 1)
    assert rig.due() == []
    rig.advance_ms(1)
    assert rig.due() == [11]


def test_progress_is_removed_with_its_lease(rig):
    rig.leases.open_session(b"s" * 16, "w", ["t"], ["q"])
    rig.leases.add_leases(b"s" * 16, 7, [b"t" * 16])
    rig.leases.record_progress(b"s" * 16, [[b"t" * 16, 7, 1, 2, "note"], [b"u" * 16, 8, 1, 2, None]])
    output = rig.leases.progress_of(7)
    assert output == {"done": 1, "total": 2, "note": "note", "at_ms": rig.clock.wall_ms()}
    assert rig.leases.progress_of(8) is None
    rig.leases.remove_leases([(b"t" * 16, 7)])
    assert rig.leases.progress_of(7) is None


def test_new_leader_starts_empty(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.leases.clear()
    rig.advance_ms(10_000)
    assert rig.due() == []
    assert rig.leases.expired_sessions(10) == []
    assert len(rig.leases) == 0


@pytest.mark.parametrize("seed", range(10))
def test_expiry_matches_a_reference_model(seed):
    """After any mix of grants, renewals and releases, the ordered dictionary must agree with a plain table."""
    random = SeededRandom(seed)
    rig = Rig()
    table: dict[int, int] = {}
    now_ms = 0
    for step in range(300):
        match random.below(4):
            case 0:
                rig.leases.add_leases(A, step, [T1])
                table[step] = now_ms + LEASE_MS
            case 1 if table:
                fence = sorted(table)[random.below(len(table))]
                if table[fence] > now_ms:
                    rig.leases.heartbeat(A, [[T1, fence]])
                    table[fence] = now_ms + LEASE_MS
            case 2 if table:
                fence = sorted(table)[random.below(len(table))]
                rig.leases.remove_leases([(T1, fence)])
                del table[fence]
            case _:
                by_ms = 50 * random.below(20)
                rig.advance_ms(by_ms)
                now_ms += by_ms
        due = sorted(rig.due())
        assert due == sorted(fence for fence, at in table.items() if at <= now_ms), f"seed {seed}"
        rig.leases.remove_leases([(T1, fence) for fence in due])
        for fence in due:
            del table[fence]


# ---- reconnection storms -------------------------------------------------------------------------------


def run_fleet(rig: Rig, per_step: int, until_ms: int) -> int | None:
    """Let ``per_step`` workers send their first heartbeat every 50 ms until ``until_ms``. Worker A stays silent.

    Return when A's lease expires.
    """
    fleet = [number.to_bytes(16) for number in range(per_step * until_ms // 50)]
    for session in fleet:
        rig.leases.open_session(session, "w", ["work"], ["default"])
    rig.leases.add_leases(A, 1, [T1])
    for now_ms in range(50, 10 * LEASE_MS, 50):
        rig.advance_ms(50)
        for session in fleet[-per_step:]:
            rig.leases.heartbeat(session, [])
        del fleet[-per_step:]
        if rig.leases.expired_leases(1):
            return now_ms
        assert not rig.leases.expired_sessions(1), "sessions are postponed like leases"
    return None


@pytest.mark.parametrize(
    ("per_step", "until_ms", "expired_ms"),
    [
        pytest.param(10, 1_500, LEASE_MS, id="punctual heartbeats postpone nothing"),
        pytest.param(1, 2_700, LEASE_MS, id="nine late heartbeats postpone nothing"),
        pytest.param(10, 5_000, 5_000 + LEASE_MS // 3, id="expiry resumes after the storm"),
        pytest.param(10, 20_000, 3 * LEASE_MS, id="a dead worker loses its lease during an endless storm"),
    ],
)
def test_late_heartbeats_postpone_expiry_for_a_bounded_time(rig, per_step, until_ms, expired_ms):
    assert run_fleet(rig, per_step, until_ms) == expired_ms


def test_throttled_connections_postpone_expiry_without_any_heartbeat(rig):
    rig.leases.add_leases(A, 1, [T1])
    rig.advance_ms(LEASE_MS)
    for _ in range(10):
        rig.leases.record_delay()
    assert rig.due() == []
    rig.advance_ms(LEASE_MS // 3)
    assert rig.due() == [1]


def test_extension_keeps_only_the_silent_workers_session_and_leases(rig):
    rig.leases.add_leases(A, 11, [T1])
    rig.leases.add_leases(B, 12, [T2])
    for _ in range(20):
        rig.advance_ms(500)
        rig.leases.extend_if_silent(A)
    assert (rig.due(), rig.silent()) == ([12], [B])
    rig.advance_ms(SESSION_MS)
    assert 11 in rig.due()
    assert A in rig.silent()


def test_extension_does_not_keep_a_lease_that_heartbeats_omit(rig):
    rig.leases.add_leases(A, 11, [T1])
    for _ in range(2):
        rig.advance_ms(LEASE_MS // 2)
        rig.leases.extend_if_silent(A)
        rig.leases.heartbeat(A, [])
    assert rig.due() == [11]


@pytest.mark.parametrize(("delayed_claim", "expired"), [(None, [1, 2, 3]), (8, [1, 2, 3]), (7, [1])])
def test_heartbeat_renews_only_the_grants_of_the_delayed_claim(delayed_claim: int | None, expired: list[int]) -> None:
    rig = Rig()
    rig.leases.add_leases(A, 1, [T1, T2, T3])
    worker = rig.leases.sessions[A]
    worker.last_grants, worker.stats = (7, [2, 3]), {"delayed_claim": delayed_claim}
    rig.advance_ms(LEASE_MS - 500)
    rig.leases.renew_undelivered(A)
    rig.advance_ms(1_000)
    assert rig.due() == expired
