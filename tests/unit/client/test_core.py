"""The client core against a scripted broker: sending, resending and giving up."""

from typing import Any

import pytest

from tests.unit.client.rig import CoreRig
from tq.client import core as c
from tq.client.core import Close, Connect, State, Wait
from tq.client.requests import OUTCOME_UNKNOWN_ADVICE, Call, Subscription
from tq.errors import (
    Backpressure,
    BrokerUnavailable,
    ConfigError,
    InvalidRequest,
    NotLeader,
    PayloadTooLarge,
    ProtocolError,
    RateLimited,
    TqError,
    Unauthenticated,
    Unsupported,
)
from tq.protocol import messages as m
from tq.protocol.addresses import DISCOVERED_TIMEOUT_MS
from tq.protocol.connection import BrokerConnection
from tq.protocol.peer import (
    CONNECT_TIMEOUT_MS,
    IDLE_PING_AFTER_MS,
    LONG_IDLE_MS,
    PING_AFTER_MS,
    PING_TIMEOUT_FACTOR,
    RESUMED_PING_AFTER_MS,
)


def submit(rig: CoreRig, spec: bytes = b"spec") -> Call:
    return rig.core.start(lambda rid: m.SubmitTask(rid, [spec]), rig.clock.monotonic_ms() + 30_000)


# ---- Normal operation --------------------------------------------------------------------------------


def test_core_connects_only_when_needed() -> None:
    rig = CoreRig()
    assert rig.core.step() == Wait(None)
    rig.ping()
    assert rig.core.step() == Connect(("a", 1))


def test_replies_reach_their_calls_in_any_order() -> None:
    rig = CoreRig()
    first, second = rig.ping(), rig.ping()
    rig.connect()
    one, two = rig.read()
    rig.reply(m.PingReply(two.rid, 9), m.PingReply(one.rid, 8))
    assert rig.core.finished == [second, first]
    assert (first.reply.index, second.reply.index) == (8, 9)
    assert rig.core.last_index == 9


def test_request_is_sent_immediately_on_a_ready_connection() -> None:
    rig = CoreRig()
    rig.ping()
    rig.connect()
    rig.read()
    call = submit(rig)
    assert call.sent
    assert [type(message) for message in rig.read()] == [m.SubmitTask]


def test_requests_in_flight_are_limited() -> None:
    rig = CoreRig()
    calls = [rig.ping() for _ in range(c.IN_FLIGHT_MAX + 5)]
    rig.connect()
    requests = rig.read()
    assert len(requests) == c.IN_FLIGHT_MAX
    rig.reply(*[m.PingReply(request.rid, 1) for request in requests[:3]])
    assert len(rig.read()) == 3
    assert sum(call.sent for call in calls) == c.IN_FLIGHT_MAX + 3


def test_errors_reach_their_caller() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    (request,) = rig.read()
    rig.reply_error(request.rid, Backpressure("full", retry_after=0.5))
    assert isinstance(call.error, Backpressure)
    assert call.error.retry_after == 0.5


def test_oversized_request_fails_alone() -> None:
    rig = CoreRig()
    good = rig.ping()
    rig.connect()
    rig.read()
    bad = rig.core.start(lambda rid: m.SubmitTask(rid, [bytes(9 << 20), bytes(9 << 20)]), None)
    assert isinstance(bad.error, PayloadTooLarge)
    assert not good.done
    assert rig.core.state is State.READY


# ---- Lost connections --------------------------------------------------------------------------------


def test_connection_lost_before_the_reply_resends_the_request() -> None:
    rig = CoreRig()
    call = submit(rig, b"one")
    rig.connect()
    (first,) = rig.read()
    rig.core.on_connection_lost("reset")
    assert not call.done
    rig.connect()
    (again,) = rig.read()
    assert again == first


def test_connection_lost_after_the_reply_resends_nothing() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.SubmitReply(request.rid, 3, [0]))
    rig.core.on_connection_lost("reset")
    assert call.reply.index == 3
    assert rig.step() == Wait(None)  # No connection is needed any more.


def test_calls_are_resent_in_their_original_order() -> None:
    rig = CoreRig()
    calls = [submit(rig, bytes([number])) for number in range(3)]
    rig.connect()
    requests = rig.read()
    rig.reply(m.SubmitReply(requests[1].rid, 1, [0]))
    calls.append(submit(rig, b"\x03"))
    rig.core.on_connection_lost("reset")
    calls.append(submit(rig, b"\x04"))
    rig.connect()
    assert [request.specs[0] for request in rig.read()] == [b"\x00", b"\x02", b"\x03", b"\x04"]


def test_call_given_up_while_disconnected_is_not_resent() -> None:
    rig = CoreRig()
    call, other = submit(rig, b"one"), submit(rig, b"two")
    rig.connect()
    rig.read()
    rig.core.on_connection_lost("reset")
    rig.core.give_up(call)
    rig.connect()
    assert [request.specs for request in rig.read()] == [[b"two"]]
    assert not other.done


def test_end_of_stream_is_a_lost_connection() -> None:
    rig = CoreRig()
    submit(rig)
    rig.connect()
    rig.read()
    rig.core.on_data(b"")
    assert isinstance(rig.core.step(), Close)
    rig.connect()
    assert len(rig.read()) == 1


def test_late_reply_is_dropped() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    (request,) = rig.read()
    rig.clock.advance_ms(30_000)
    rig.core.give_up(call)
    assert isinstance(call.error, BrokerUnavailable)
    assert call.error.detail["sent"]
    assert "unknown" in call.error.message
    rig.reply(m.SubmitReply(request.rid, 3, [0]))
    assert rig.core.finished == []
    assert call.reply is None
    assert rig.core.last_index == 3  # The late reply's index still counts.


WAIT = lambda rid: m.WaitTask(rid, b"t" * 16, 20_000)  # noqa: E731
CLAIM = lambda rid: m.ClaimTask(rid, b"s" * 16, 5, [], 1, 20_000)  # noqa: E731


@pytest.mark.parametrize(("make", "claim"), [(WAIT, None), (CLAIM, [b"s" * 16, 5])])
def test_broker_is_notified_of_abandoned_long_polls(make, claim) -> None:
    rig = CoreRig()
    call = rig.core.start(make, 60_000)
    rig.connect()
    (request,) = rig.read()
    rig.core.give_up(call)
    rig.core.give_up(call)
    (notification,) = rig.read()
    assert (type(notification), notification.request, notification.claim) == (m.GiveUp, request.rid, claim)
    rig.reply_error(request.rid, BrokerUnavailable("given up"))
    rig.reply_error(notification.rid, Unsupported("an older broker"))
    assert rig.core.finished == []
    assert not rig.core.has_pending_work


def test_broker_is_notified_of_abandoned_grants() -> None:
    rig = CoreRig()
    claims = [rig.core.start(CLAIM, 60_000) for _ in range(2)]
    rig.connect()
    with_grant, without = rig.read()
    rig.reply(m.ClaimReply(with_grant.rid, 1, [[b"spec", 1, 0, 9, 1, None, None]]), m.ClaimReply(without.rid, 1, []))
    for call in claims:
        rig.core.abandon(call)
    (notification,) = rig.read()
    assert (notification.request, notification.claim) == (with_grant.rid, [b"s" * 16, 5])


def test_broker_is_not_notified_of_quick_or_unsent_calls() -> None:
    rig = CoreRig()
    unsent = rig.core.start(WAIT, 60_000)
    rig.core.give_up(unsent)
    ping = rig.ping()
    rig.connect()
    (request,) = rig.read()
    assert isinstance(request, m.Ping)
    rig.core.give_up(ping)
    assert rig.read() == []


def test_unsent_call_reports_that_it_was_not_sent() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.refuse()
    rig.core.give_up(call)
    assert isinstance(call.error, BrokerUnavailable)
    assert not call.error.detail["sent"]
    assert "cannot reach a:1" in call.error.message
    assert "Connection refused" in call.error.message
    assert "unknown" not in call.error.message
    assert not rig.core.has_pending_work


def test_timeout_after_a_failed_tls_handshake_gives_only_the_tls_advice() -> None:
    reason = "the TLS handshake failed, with advice in any wording"
    rig = CoreRig()
    call = submit(rig)
    assert isinstance(rig.step(), Connect)
    rig.core.on_connect_failed(reason, has_advice=True)
    assert rig.core.timeout_error(call).message.endswith(f"{reason})")


def test_invalid_data_fails_calls_in_flight_and_the_connection() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    rig.read()
    rig.core.on_data(b"\x00\x00\x00\x02\xff\xff")
    assert isinstance(call.error, ProtocolError)
    assert rig.core.state is State.IDLE


# ---- Addresses and backoff ---------------------------------------------------------------------------


def test_all_addresses_are_tried_before_backoff() -> None:
    rig = CoreRig("a:1,b:2,c:3")
    submit(rig)
    rig.refuse()
    rig.refuse()
    rig.refuse()
    assert rig.tried == ["a:1", "b:2", "c:3"]
    assert rig.core.state is State.BACKOFF


def test_backoff_grows_each_round_up_to_its_cap() -> None:
    rig = CoreRig()
    submit(rig)
    waits = []
    for _ in range(10):
        rig.refuse()
        wait_ms = rig.wait_ms()
        assert wait_ms is not None
        waits.append(wait_ms)
        rig.clock.advance_ms(wait_ms)
    for round_, wait_ms in enumerate(waits):
        full_ms = min(c.BACKOFF_MS_MAX, c.BACKOFF_MS_MIN << round_)
        assert full_ms // 2 <= wait_ms <= full_ms
    assert len(set(waits[-4:])) > 1  # The delays have jitter.


def test_successful_connection_resets_the_backoff() -> None:
    rig = CoreRig()
    submit(rig)
    for _ in range(5):
        rig.refuse()
        rig.clock.advance_ms(rig.wait_ms() or 0)
    rig.connect()
    rig.core.on_connection_lost("reset")
    assert isinstance(rig.step(), Connect)  # There is no backoff.


def test_request_that_breaks_every_connection_backs_off() -> None:
    rig = CoreRig()
    submit(rig)
    waits = []
    for _ in range(6):
        rig.connect()
        rig.core.on_connection_lost("reset")
        waits.append(rig.core.state is State.BACKOFF and rig.wait_ms())
        rig.clock.advance_ms(waits[-1] or 0)
    assert waits[0] is False
    assert waits[-1] > 4 * waits[1] > 0


def test_unanswered_hello_fails_the_connection() -> None:
    rig = CoreRig("a:1,b:2")
    submit(rig)
    assert isinstance(rig.step(), Connect)
    rig.core.on_connected()
    assert rig.wait_ms() == c.MULTI_BROKER_CONNECT_MS
    rig.clock.advance_ms(c.MULTI_BROKER_CONNECT_MS)
    step = rig.step()
    assert isinstance(step, Connect)
    assert step.address == ("b", 2)
    assert rig.closes == 1
    rig.core.on_connect_failed("no connection in time")
    rig.clock.advance_ms(rig.wait_ms() or 0)
    step = rig.step()
    assert isinstance(step, Connect)
    assert step.within_ms == CONNECT_TIMEOUT_MS  # After one round, each address gets the full timeout.


def test_partitioned_broker_costs_about_a_second() -> None:
    rig = CoreRig("a:1,b:2")
    submit(rig)
    rig.connect()
    rig.read()
    started_ms = rig.clock.monotonic_ms()
    while isinstance(step := rig.step(), Wait):
        assert step.until_ms is not None
        rig.clock.advance_ms(step.until_ms - rig.clock.monotonic_ms())
    assert step.address == ("b", 2)
    assert rig.clock.monotonic_ms() - started_ms <= 1_200


def hello_is_refused(rig: CoreRig, error: TqError) -> None:
    assert isinstance(rig.step(), Connect)
    rig.peer = BrokerConnection()
    rig.core.on_connected(["key", "k"])
    (hello,) = rig.read()
    assert hello.auth == ["key", "k"]
    rig.reply_error(hello.rid, error)


def test_api_key_error_is_raised_after_all_addresses_reject_it() -> None:
    rig = CoreRig("a:1,b:2,c:3")
    call = submit(rig)
    hello_is_refused(rig, Unauthenticated("who are you?"))
    rig.refuse()
    assert not call.done
    hello_is_refused(rig, Unauthenticated("never heard of you"))
    assert isinstance(call.error, Unauthenticated)
    assert call.error.message == "never heard of you"
    assert rig.tried == ["a:1", "b:2", "c:3"]


def test_one_broker_that_accepts_the_key_is_enough() -> None:
    rig = CoreRig("a:1,b:2")
    call = submit(rig)
    hello_is_refused(rig, Unauthenticated("who are you?"))
    rig.connect()
    assert [type(message) for message in rig.read()] == [m.SubmitTask]
    assert not call.done


def test_expired_key_does_not_fail_a_call_in_flight() -> None:
    """The key file may contain a new key by now."""
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    rig.read()
    rig.reply_error(None, Unauthenticated("the key has expired"))
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.SubmitReply(request.rid, 1, [0]))
    assert call.reply is not None


def test_rejected_key_ends_subscriptions() -> None:
    """No caller waits for the resubscription, so the event reader must get the error."""
    rig = CoreRig()
    errors: list[Any] = []
    rig.core.subscribe(Subscription(None, None, errors.append), None, "a waiter")
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.SubscribeReply(request.rid, 5, True))
    rig.reply_error(None, Unauthenticated("the key was revoked"))
    hello_is_refused(rig, Unauthenticated("the key was revoked"))
    assert [type(error) for error in errors] == [Unauthenticated]


def test_rate_limited_call_waits_if_its_deadline_allows() -> None:
    rig = CoreRig()
    patient, impatient = submit(rig), rig.ping(rig.clock.monotonic_ms() + 1_000)
    rig.connect()
    for request in rig.read():
        rig.reply_error(request.rid, RateLimited("500 a second", retry_after=2))
    assert isinstance(impatient.error, RateLimited)
    assert rig.wait_ms() == 2_000
    rig.clock.advance_ms(2_000)
    rig.step()
    (request,) = rig.read()
    rig.reply(m.SubmitReply(request.rid, 1, [0]))
    assert patient.reply is not None


def test_slow_dns_lookup_does_not_make_a_broker_unreachable() -> None:
    rig = CoreRig(reach_ms=3_000)
    call = submit(rig)
    assert isinstance(rig.step(), Connect)
    rig.clock.advance_ms(5_000)
    rig.core.on_connect_failed("the DNS lookup timed out", is_dns_pending=True)
    while not isinstance(rig.step(), Connect):
        rig.clock.advance_ms(rig.wait_ms() or 0)
    assert not call.done
    rig.core.on_connect_failed("refused")
    assert isinstance(call.error, BrokerUnavailable)


def test_unreachable_discovered_address_is_skipped_after_a_second() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()

    def ping() -> int:
        while not (requests := rig.read()):
            rig.clock.advance_ms(rig.wait_ms() or 0)
            rig.step()
        return requests[0].rid  # type: ignore[no-any-return]

    rig.reply_error(ping(), NotLeader("not I", leader="inside:9"))
    step = rig.step()
    assert isinstance(step, Connect)
    assert (step.address, step.within_ms) == (("inside", 9), DISCOVERED_TIMEOUT_MS)
    rig.core.on_connect_failed("no route")
    rig.connect()
    rig.reply_error(ping(), NotLeader("not I", leader="inside:9"))
    rig.reply(m.SubmitReply(ping(), 1, [0]))
    assert call.done
    assert rig.tried == ["a:1", "inside:9", "a:1"]


def test_connected_client_waits_for_a_bad_certificate_to_be_fixed() -> None:
    rig = CoreRig()
    errors: list[Any] = []
    rig.core.subscribe(Subscription(None, None, errors.append), None, "a waiter")
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.SubscribeReply(request.rid, 5, True))
    rig.core.on_connection_lost("Connection reset by peer")
    call = submit(rig)
    for _ in range(3):
        while not isinstance(step := rig.step(), Connect):
            assert isinstance(step, Wait)
            rig.clock.advance_ms((step.until_ms or 0) - rig.clock.monotonic_ms())
        rig.core.on_rejected(ConfigError("the certificate of a:1 has expired"))
    assert not call.done
    assert not errors
    assert str(rig.core.timeout_error(call)).endswith("(a:1: the certificate of a:1 has expired)"), (
        "and no guess beside it"
    )
    rig.clock.advance_ms(rig.wait_ms() or 0)
    rig.connect()
    assert {type(message) for message in rig.read()} == {m.Subscribe, m.SubmitTask}


def test_permanent_hello_rejection_fails_all_calls() -> None:
    rig = CoreRig()
    calls = [submit(rig), submit(rig)]
    assert isinstance(rig.step(), Connect)
    rig.core.on_connected()
    (hello,) = rig.read()
    rig.reply_error(hello.rid, Unauthenticated("who are you?"))
    assert all(isinstance(call.error, Unauthenticated) for call in calls)


def test_temporary_hello_rejection_is_retried() -> None:
    rig = CoreRig()
    call = submit(rig)
    assert isinstance(rig.step(), Connect)
    rig.core.on_connected()
    (hello,) = rig.read()
    rig.reply_error(hello.rid, Backpressure("too many connections"))
    assert not call.done
    rig.clock.advance_ms(rig.wait_ms() or 0)
    rig.connect()
    assert len(rig.read()) == 1


def test_calls_fail_early_if_no_broker_is_reachable() -> None:
    rig = CoreRig(reach_ms=1_000)
    call = submit(rig)
    while not call.done:
        step = rig.step()
        if isinstance(step, Connect):
            rig.core.on_connect_failed("Connection refused")
        elif step.until_ms is not None:
            rig.clock.advance_ms(step.until_ms - rig.clock.monotonic_ms())
    assert isinstance(call.error, BrokerUnavailable)
    assert call.error.detail["waited_ms"] == 1_000
    assert rig.step() == Wait(None)  # No call needs a broker any more.


# ---- Leader changes and GOAWAY -----------------------------------------------------------------------


def test_not_leader_redirects_to_the_leader() -> None:
    rig = CoreRig("a:1,b:2")
    call = submit(rig)
    rig.connect()
    (request,) = rig.read()
    rig.reply_error(request.rid, NotLeader("not me", leader="c:3", retry_after=0.1))
    assert not call.done
    rig.clock.advance_ms(100)
    rig.connect()
    assert rig.tried == ["a:1", "c:3"]
    (again,) = rig.read()
    assert again.specs == request.specs


def test_not_leader_without_a_hint_retries_the_same_node() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    (request,) = rig.read()
    rig.reply_error(request.rid, NotLeader("an election is on", retry_after=0.4))
    wait_ms = rig.wait_ms()
    assert wait_ms is not None
    assert 200 <= wait_ms <= 400
    assert rig.read() == []
    rig.clock.advance_ms(wait_ms)
    rig.step()
    assert len(rig.read()) == 1
    assert not call.done


def refuse_until(rig: CoreRig, end_ms: int) -> list[Any]:
    """Reject each request with NOT_LEADER for the given time, and return the last request."""
    sent = rig.read()
    while rig.clock.monotonic_ms() < end_ms:
        for request in sent:
            rig.reply_error(request.rid, NotLeader("no leader is known"))
        rig.clock.advance_ms(rig.wait_ms() or 0)
        rig.step()
        sent = rig.read()
    return sent


def test_leaderless_broker_is_left_for_another_address() -> None:
    """It may be partitioned from the other nodes, which are still working."""
    rig = CoreRig("a:1,b:2")
    call = submit(rig)
    rig.connect()
    started_ms = rig.clock.monotonic_ms()
    (request,) = refuse_until(rig, started_ms + c.LEADERLESS_SWITCH_MS)
    assert rig.tried == ["a:1"]
    rig.reply_error(request.rid, NotLeader("no leader is known"))
    rig.connect()
    assert rig.tried == ["a:1", "b:2"]
    rig.clock.advance_ms(200)
    rig.step()
    (request,) = rig.read()
    rig.reply_error(request.rid, NotLeader("no leader is known"))  # The leaderless period starts again.
    rig.step()
    assert rig.tried == ["a:1", "b:2"]
    rig.clock.advance_ms(200)
    rig.step()
    (request,) = rig.read()
    rig.reply(m.SubmitReply(request.rid, 1, [0]))
    assert call.done


def test_only_broker_is_retried_until_it_has_a_leader() -> None:
    rig = CoreRig("a:1")
    submit(rig)
    rig.connect()
    refuse_until(rig, rig.clock.monotonic_ms() + 10 * c.LEADERLESS_SWITCH_MS)
    assert rig.tried == ["a:1"]


def test_timeout_error_includes_the_last_rejection() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    (request,) = rig.read()
    rig.reply_error(request.rid, NotLeader("an election is on"))
    rig.core.give_up(call)
    assert isinstance(call.error, BrokerUnavailable)
    assert "an election is on" in call.error.message
    assert not rig.core.has_pending_work


def test_goaway_lets_calls_in_flight_finish() -> None:
    rig = CoreRig("a:1,b:2")
    first = submit(rig, b"first")
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.GoAway("stopping"))
    second = submit(rig, b"second")
    assert rig.read() == []  # No new request uses this connection.
    rig.reply(m.SubmitReply(request.rid, 1, [0]))
    assert first.done
    assert not second.done
    rig.connect()
    assert rig.tried == ["a:1", "b:2"]
    assert [request.specs for request in rig.read()] == [[b"second"]]


def test_goaway_drain_has_a_time_limit() -> None:
    rig = CoreRig("a:1,b:2")
    submit(rig)
    rig.connect()
    rig.read()
    rig.reply(m.GoAway("stopping", "d:4"))
    assert rig.wait_ms() == c.DRAIN_MS
    rig.clock.advance_ms(c.DRAIN_MS)
    rig.connect()
    assert rig.tried == ["a:1", "d:4"]
    assert len(rig.read()) == 1


def test_goaway_closes_an_idle_connection() -> None:
    rig = CoreRig()
    call = rig.ping()
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.PingReply(request.rid, 1))
    assert call.done
    rig.reply(m.GoAway("stopping"))
    assert rig.step() == Wait(None)
    assert rig.closes == 1


# ---- Silent brokers ----------------------------------------------------------------------------------


def test_silent_broker_is_pinged_and_dropped() -> None:
    rig = CoreRig()
    submit(rig)
    rig.connect()
    rig.read()
    rig.clock.advance_ms(rig.wait_ms() or 0)
    rig.step()
    assert [type(message) for message in rig.read()] == [m.Ping]
    assert rig.wait_ms() == PING_TIMEOUT_FACTOR * PING_AFTER_MS
    rig.clock.advance_ms(PING_TIMEOUT_FACTOR * PING_AFTER_MS)
    rig.connect()
    assert rig.tried == ["a:1", "a:1"]
    assert [type(message) for message in rig.read()] == [m.SubmitTask]


def test_silent_broker_is_dropped_sooner_with_other_addresses() -> None:
    rig = CoreRig("a:1,b:2")
    submit(rig)
    rig.connect()
    rig.read()
    assert rig.wait_ms() == c.MULTI_BROKER_SILENCE_MS
    rig.clock.advance_ms(c.MULTI_BROKER_SILENCE_MS)
    rig.step()
    assert [type(message) for message in rig.read()] == [m.Ping]
    rig.clock.advance_ms(PING_TIMEOUT_FACTOR * c.MULTI_BROKER_SILENCE_MS)
    rig.connect()
    assert rig.tried == ["a:1", "b:2"]
    assert [type(message) for message in rig.read()] == [m.SubmitTask]


def after_idle_period() -> CoreRig:
    """Complete one call, and start another after a long idle period."""
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.SubmitReply(request.rid, 1, [0]))
    assert call.done
    rig.clock.advance_ms(LONG_IDLE_MS)
    submit(rig)
    return rig


def test_silent_broker_is_dropped_quickly_after_an_idle_period() -> None:
    """NAT gateways and load balancers drop idle connections silently."""
    rig = after_idle_period()
    rig.read()
    assert rig.wait_ms() == RESUMED_PING_AFTER_MS
    rig.clock.advance_ms(RESUMED_PING_AFTER_MS)
    rig.step()
    assert [type(message) for message in rig.read()] == [m.Ping]
    rig.clock.advance_ms(PING_TIMEOUT_FACTOR * RESUMED_PING_AFTER_MS)
    rig.connect()
    assert [type(message) for message in rig.read()] == [m.SubmitTask]
    assert rig.wait_ms() == PING_AFTER_MS, "the new one gets its time"


def test_stalled_client_does_not_drop_the_broker_after_an_idle_period() -> None:
    """On a busy machine, the reply may already be in the socket."""
    rig = after_idle_period()
    rig.clock.advance_ms(RESUMED_PING_AFTER_MS * (1 + PING_TIMEOUT_FACTOR) + 1_000)
    rig.step()
    assert rig.tried == ["a:1"]
    assert rig.wait_ms() is not None


def test_broker_that_answers_ping_is_kept() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    (request,) = rig.read()
    for _ in range(5):
        rig.clock.advance_ms(PING_AFTER_MS)
        rig.step()
        (ping,) = rig.read()
        rig.reply(m.PingReply(ping.rid, 0))
    rig.reply(m.SubmitReply(request.rid, 1, [0]))
    assert call.done
    assert rig.tried == ["a:1"]


def test_idle_connection_is_kept_alive() -> None:
    rig = CoreRig()
    rig.ping()
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.PingReply(request.rid, 0))
    rig.clock.advance_ms(IDLE_PING_AFTER_MS - 1)
    rig.step()
    assert rig.read() == []
    rig.clock.advance_ms(1)
    rig.step()
    assert [type(message) for message in rig.read()] == [m.Ping]


# ---- The log index -----------------------------------------------------------------------------------


def test_replacement_cluster_resets_the_index() -> None:
    rig = CoreRig()
    rig.ping()
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.PingReply(request.rid, 70))
    rig.core.on_connection_lost("reset")
    rig.ping()
    rig.connect()
    assert rig.core.last_index == 70
    rig.core.on_connection_lost("reset")
    rig.connect(cluster_id=b"D" * 16)
    assert rig.core.last_index == 0


# ---- Subscriptions -----------------------------------------------------------------------------------


def row(index: int, ordinal: int) -> list[object]:
    return [index, ordinal, 0, b"i" * 16, 5, "default", "echo", 0, None]


def subscribed(rig: CoreRig) -> tuple[Subscription, list[object], m.Subscribe]:
    delivered: list[object] = []
    subscription = Subscription(None, None, delivered.append)
    rig.core.subscribe(subscription, None)
    rig.connect()
    (request,) = rig.read()
    rig.reply(m.SubscribeReply(request.rid, 4, True))
    return subscription, delivered, request


def test_events_are_delivered_once() -> None:
    rig = CoreRig()
    _subscription, delivered, request = subscribed(rig)
    rig.reply(m.Event(request.rid, [row(5, 0), row(5, 1)]), m.Event(request.rid, [row(5, 1), row(6, 0)]))
    assert delivered == [[row(5, 0), row(5, 1)], [row(6, 0)]]


def test_subscription_resumes_after_its_last_event() -> None:
    rig = CoreRig()
    subscription, delivered, request = subscribed(rig)
    rig.reply(m.Event(request.rid, [row(5, 2)]))
    rig.core.on_connection_lost("reset")
    rig.connect()
    (again,) = rig.read()
    assert again.after == [5, 2]
    rig.reply(m.SubscribeReply(again.rid, 9, False), m.Event(again.rid, [row(9, 0)]))
    assert delivered[-1] == [row(9, 0)]
    assert not subscription.complete


def test_subscription_without_events_resumes_at_its_start() -> None:
    rig = CoreRig()
    subscribed(rig)
    rig.core.on_connection_lost("reset")
    rig.connect()
    (again,) = rig.read()
    assert again.after == [4, c.ORDINAL_LAST]


def test_subscription_survives_a_long_outage() -> None:
    """Calls fail early, but an established subscription resumes whenever a broker returns."""
    rig = CoreRig(reach_ms=1_000)
    subscribed(rig)
    rig.core.on_connection_lost("reset")
    while rig.clock.monotonic_ms() < 60_000:
        step = rig.step()
        if isinstance(step, Connect):
            rig.core.on_connect_failed("Connection refused")
        elif isinstance(step, Wait):
            assert step.until_ms is not None, "nobody looks for a broker any more"
            rig.clock.advance_ms(max(0, step.until_ms - rig.clock.monotonic_ms()))
    rig.connect()
    (again,) = rig.read()
    assert again.after == [4, c.ORDINAL_LAST]


def test_slow_subscriber_resumes_after_being_dropped() -> None:
    rig = CoreRig()
    _subscription, _received, request = subscribed(rig)
    rig.reply(m.Event(request.rid, [row(5, 0)]), m.Event(request.rid, [], last=True))
    (again,) = rig.read()
    assert again.after == [5, 0]
    assert again.rid != request.rid


def test_closed_subscription_receives_nothing() -> None:
    rig = CoreRig()
    subscription, delivered, request = subscribed(rig)
    rig.core.unsubscribe(subscription)
    assert [type(message) for message in rig.read()] == [m.Unsubscribe]
    rig.reply(m.Event(request.rid, [row(5, 0)]))
    assert delivered == []
    rig.core.on_connection_lost("reset")
    assert rig.step() == Wait(None)


def test_cancel_running_reaches_its_session() -> None:
    rig = CoreRig()
    notification: list[object] = []
    rig.core.on_cancel[b"s" * 16] = notification.append
    rig.ping()
    rig.connect()
    rig.reply(m.CancelRunning(b"s" * 16, [[b"i" * 16, 7, 100]]), m.CancelRunning(b"t" * 16, [[b"i" * 16, 8, 100]]))
    assert notification == [[[b"i" * 16, 7, 100]]]


# ---- Shutdown ----------------------------------------------------------------------------------------


def test_close_fails_all_calls() -> None:
    rig = CoreRig()
    flying = submit(rig)
    rig.connect()
    rig.read()
    rig.core.close()
    rig.core.close()
    late = submit(rig)
    assert isinstance(flying.error, BrokerUnavailable)
    assert isinstance(late.error, BrokerUnavailable)
    assert isinstance(rig.core.step(), Close)
    assert rig.core.step() == Wait(None)


def test_fatal_connection_error_is_not_retried() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    rig.read()
    rig.reply_error(None, InvalidRequest("no"))
    assert isinstance(call.error, InvalidRequest)
    assert rig.core.state is State.IDLE


@pytest.mark.parametrize("chunk", [1, 3, 7])
def test_replies_can_arrive_in_pieces(chunk: int) -> None:
    rig = CoreRig()
    calls = [rig.ping() for _ in range(3)]
    rig.connect()
    data = b"".join(rig.peer.send(m.PingReply(request.rid, 1)) for request in rig.read())
    for at in range(0, len(data), chunk):
        rig.core.on_data(data[at : at + chunk])
    assert all(call.done for call in calls)
    assert isinstance(rig.peer, BrokerConnection)


def test_timeout_after_a_rejection_reports_that_an_earlier_attempt_may_have_been_applied() -> None:
    rig = CoreRig()
    call = submit(rig)
    rig.connect()
    rig.read()
    rig.core.on_connection_lost("reset")
    rig.connect()
    (request,) = rig.read()
    rig.reply_error(request.rid, NotLeader("no quorum"))
    rig.core.give_up(call)
    assert call.error.message.endswith("no quorum" + OUTCOME_UNKNOWN_ADVICE)


def test_long_polls_leave_capacity_for_other_calls_and_are_all_served() -> None:
    rig = CoreRig()
    extra = 300
    polls = [
        rig.core.start(lambda rid: m.GetValues(rid, bytes(16), None, 0, 30_000), None)
        for _ in range(c.CROWDED_IN_FLIGHT + extra)
    ]
    rig.connect()
    assert [request.wait_ms for request in rig.read()] == [30_000] * c.CROWDED_IN_FLIGHT
    submit(rig)
    assert [type(request) for request in rig.read()] == [m.SubmitTask]
    rig.core.give_up(polls.pop())
    rig.clock.advance_ms(c.DEFERRED_POLL_MS_MIN)
    rig.step()
    served = 0
    while requests := [request for request in rig.read() if isinstance(request, m.GetValues)]:
        assert {request.wait_ms for request in requests} == {0}
        rig.reply(*[m.ValuesReply(request.rid, 1, "work", 1, [], None) for request in requests])
        served += len(requests)
    assert served == sum(poll.done for poll in polls) == extra - 1
