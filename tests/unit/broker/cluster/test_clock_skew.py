"""Tests for clock skew detection. With three or more clocks, the wrong one is identified. With two, it cannot be."""

import pytest

from tq import limits
from tq.broker.cluster.clock_skew import POLL_INTERVAL_MS, RESPONSE_AGE_MS_MAX, ClockSkewMonitor, ClockState
from tq.broker.cluster.status_fanout import ReportsCallback
from tq.sim.clock import VirtualClock

WARN_MS = limits.CLOCK_OFFSET_WARN_MS
LARGE_OFFSET_MS = limits.CLOCK_OFFSET_LEAD_MS_MAX


class Rig:
    """Node n1, whose peers immediately respond with their own clocks."""

    def __init__(self, **others_ms: int | None) -> None:
        """``others_ms`` is each peer's clock error, or None if the peer is down."""
        self.clock = VirtualClock()
        self.others_ms = others_ms
        self.answer_ms = 0
        self.queries = 0
        self.changes: list[tuple[ClockState, ClockState]] = []
        self.jumped_ms = 0
        self.voters = list(others_ms)
        self.watch = ClockSkewMonitor(
            self.clock,
            list(others_ms),
            self.voters,
            self.ask,
            lambda before: self.changes.append((before, self.watch.state)),
        )

    def ask(self, done: ReportsCallback) -> None:
        self.queries += 1
        wall_times_ms = {
            peer: self.clock.wall_ms() - self.jumped_ms + offset_ms
            for peer, offset_ms in self.others_ms.items()
            if offset_ms is not None
        }
        self.clock.advance_ms(self.answer_ms)
        for peer, wall_ms in wall_times_ms.items():
            self.watch.on_report(peer, wall_ms)
        done({})

    def poll(self) -> ClockState:
        self.clock.advance_ms(POLL_INTERVAL_MS)
        self.watch.run_once()
        return self.watch.state

    def jump(self, by_ms: int) -> None:
        self.clock.jump_wall_ms(by_ms)
        self.jumped_ms += by_ms


def test_peers_are_polled_every_few_seconds() -> None:
    rig = Rig(n2=0, n3=0)
    rig.watch.run_once()
    rig.watch.run_once()
    assert rig.queries == 1
    rig.clock.advance_ms(POLL_INTERVAL_MS - 1)
    rig.watch.run_once()
    assert rig.queries == 1
    assert rig.poll() is ClockState.OK
    assert rig.queries == 2


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize(
    ("off_ms", "state"),
    [
        (0, ClockState.OK),
        (WARN_MS, ClockState.OK),
        (WARN_MS + 1, ClockState.WARN),
        (LARGE_OFFSET_MS, ClockState.WARN),
        (LARGE_OFFSET_MS + 1, ClockState.FAR),
    ],
)
def test_own_offset_is_measured(sign: int, off_ms: int, state: ClockState) -> None:
    rig = Rig(n2=0, n3=0)
    rig.jump(sign * off_ms)
    assert rig.poll() is state
    assert rig.watch.offset_ms == sign * off_ms
    assert rig.changes == ([] if state is ClockState.OK else [(ClockState.OK, state)])


def test_wrong_peer_clock_is_attributed_to_the_peer() -> None:
    rig = Rig(n2=2 * LARGE_OFFSET_MS, n3=10)
    assert rig.poll() is ClockState.OK
    assert rig.watch.offset_ms == -10  # The clock of n3 is the median.
    assert rig.watch.is_too_skewed("n2")
    assert not rig.watch.is_too_skewed("n3")
    assert not rig.watch.is_too_skewed("n9")


def test_state_changes_are_reported_once() -> None:
    rig = Rig(n2=0, n3=0)
    rig.jump(-LARGE_OFFSET_MS - 1)
    assert [rig.poll() for _ in range(3)] == [ClockState.FAR] * 3
    rig.jump(LARGE_OFFSET_MS + 1)
    assert [rig.poll() for _ in range(3)] == [ClockState.OK] * 3
    assert rig.changes == [(ClockState.OK, ClockState.FAR), (ClockState.FAR, ClockState.OK)]


def test_two_differing_clocks_only_warn() -> None:
    rig = Rig(n2=10 * LARGE_OFFSET_MS, n3=None)
    assert rig.poll() is ClockState.WARN
    assert not rig.watch.is_too_skewed("n2")


def test_unavailable_peer_counts_with_its_last_report() -> None:
    rig = Rig(n2=0, n3=0)
    assert rig.poll() is ClockState.OK
    rig.others_ms["n3"] = None
    for _ in range(100):
        assert rig.poll() is ClockState.OK
    rig.jump(LARGE_OFFSET_MS + 1)
    assert rig.poll() is ClockState.FAR


def test_non_voter_is_ignored() -> None:
    rig = Rig(n2=0, n3=0, **{f"n{number}": 2 * LARGE_OFFSET_MS for number in range(4, 8)})
    assert rig.poll() is ClockState.FAR
    rig.voters[:] = ["n2", "n3"]
    assert rig.poll() is ClockState.OK


def test_late_response_is_ignored() -> None:
    rig = Rig(n2=0, n3=0)
    rig.poll()
    rig.answer_ms = RESPONSE_AGE_MS_MAX + 90_000  # This process was paused.
    rig.poll()
    assert rig.watch.state is ClockState.OK
    assert abs(rig.watch.offset_ms) < 10


def test_single_node_polls_no_peers() -> None:
    rig = Rig()
    assert rig.poll() is ClockState.OK
    assert (rig.queries, rig.watch.offset_ms) == (0, 0)
