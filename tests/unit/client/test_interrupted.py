"""A call can be interrupted at any instruction, or made in the middle of another, without affecting other calls.

``TQ_POSITIONS=100000`` tries every instruction. By default, a seeded sample is used.
"""

import _thread
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from itertools import islice
from typing import Any

import pytest

from tests.unit.client.fake_broker import FakeBroker, reply_created
from tests.unit.client.positions import Interrupted, in_own_thread, inject_at, interrupt, sample_positions
from tests.unit.client.responses import answer
from tests.unit.client.sync_support import ID, TASK, assert_no_client_thread
from tq import Client, TaskSpec
from tq.client.core import ClientCore
from tq.client.io import sync_driver
from tq.errors import BrokerUnavailable, InvalidState
from tq.protocol import messages as m

pytestmark = pytest.mark.slow

SEED = 20


@pytest.fixture(autouse=True, params=["alone", "by the thread"])
def call_path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Select whether calls use the fast path or always go through the I/O thread."""
    monkeypatch.setattr(sync_driver, "FAST_PATH_COOLDOWN_MS", 0)
    monkeypatch.setattr(sync_driver, "FAST_PATH_IDLE_MS", 300)
    if request.param != "alone":
        monkeypatch.setattr(ClientCore, "is_idle", False)
    return str(request.param)


def no_answer(client: Client) -> None:
    with pytest.raises(BrokerUnavailable):
        client.get(ID, timeout=0)


CALLS: dict[str, Callable[[Client], object]] = {
    "submit": lambda client: client.submit("echo", b"hello", queue="mail", tags=["a"]),
    "submit_many": lambda client: client.submit_many([TaskSpec("echo"), TaskSpec("echo", "no bytes")]),
    "wait": lambda client: client.wait(ID, 30),
    "claim": lambda client: client.register_worker(["echo"]).claim(),
    "events": lambda client: client.events().close(),
    "no_answer": no_answer,
}
"""The calls to interrupt. The last two leave a reply outstanding, so the next call cannot use the fast path."""


def check(client: Client, where: str) -> None:
    """Assert that another call works immediately, and that the core has no abandoned call."""
    assert client.submit("echo", request_timeout=10).outcome == "created", where
    assert not client._core.has_pending_work, where


@pytest.mark.parametrize("name", CALLS)
@in_own_thread
def test_interrupted_call_leaves_no_state(name: str, call_path: str) -> None:
    call = CALLS[name]
    with FakeBroker(answer) as broker, Client(broker.address) as client:
        call(client)
        for position in sample_positions(lambda: call(client), SEED):
            while call_path == "alone" and name not in ("events", "no_answer") and client._driver._fast_path is None:
                client.submit("echo")
            where = f"interrupted at instruction {position} of {name}"
            try:
                assert inject_at(position, interrupt, lambda: call(client)) < position, f"{where}: swallowed"
            except Interrupted:
                pass
            check(client, where)
        assert broker.connections == 1


@pytest.mark.parametrize("name", ["submit", "claim", "no_answer"])
@in_own_thread
def test_interrupted_first_call_leaves_the_client_usable(name: str) -> None:
    """Its I/O thread may or may not have started."""
    call = CALLS[name]

    def first() -> None:
        with Client(broker.address) as client:
            call(client)

    with FakeBroker(answer) as broker:
        for position in islice(sample_positions(first, SEED), 0, None, 3):
            with Client(broker.address) as client:
                try:
                    inject_at(position, interrupt, lambda client=client: call(client))
                except Interrupted:
                    pass
                check(client, f"interrupted at instruction {position} of the first call, {name}")
            client.close()


def test_io_thread_that_dies_at_startup_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """Up to Python 3.12, an exception meant for the starting thread can be raised in the new one."""
    starts: list[object] = []
    start = _thread.start_new_thread

    def stillborn(function: Callable[..., object], args: tuple[Any, ...]) -> int:
        starts.append(function)
        return start(function, args) if len(starts) > 2 else start(sys.exit, ())

    monkeypatch.setattr(sync_driver, "CALLER_POLL_MS", 10)
    with FakeBroker(answer) as broker, Client(broker.address) as client:
        monkeypatch.setattr(_thread, "start_new_thread", stillborn)
        check(client, "after two of them")


@in_own_thread
def test_first_call_can_interrupt_another_thread_start() -> None:
    """A signal handler can do this."""
    starting = threading._active_limbo_lock  # type: ignore[attr-defined]
    with (
        Client("127.0.0.1:1", unreachable_timeout=0) as client,
        starting,
        pytest.raises(BrokerUnavailable, match="refused"),
    ):
        client.get(ID, timeout=5)


@in_own_thread
def test_interrupted_call_on_a_lost_connection_leaves_no_state() -> None:
    with FakeBroker(answer) as broker, Client(broker.address) as client:

        def call() -> None:
            broker.drop()
            client.submit("echo")

        client.submit("echo")
        for position in sample_positions(call, SEED):
            try:
                inject_at(position, interrupt, call)
            except Interrupted:
                pass
            check(client, f"interrupted at instruction {position}")


@in_own_thread
def test_interrupted_close_can_be_repeated() -> None:
    def use() -> Client:
        client = Client(broker.address)
        client.submit("echo")
        return client

    with FakeBroker(answer) as broker:
        for position in sample_positions(lambda: use().close(), SEED):
            client = use()
            try:
                inject_at(position, interrupt, client.close)
            except Interrupted:
                client.close()
        assert_no_client_thread()


# ---- Reentrant calls ---------------------------------------------------------------------------------


@pytest.mark.parametrize("name", CALLS)
@in_own_thread
def test_call_can_interrupt_another_call(name: str) -> None:
    """A signal handler or ``__del__`` can do this on the same thread, between any two instructions."""
    call = CALLS[name]
    with FakeBroker(answer) as broker, Client(broker.address) as client:
        call(client)
        for position in sample_positions(lambda: call(client), SEED):
            done: list[str] = []
            inject_at(
                position,
                lambda done=done: done.append(client.submit("nested", request_timeout=10).outcome),
                lambda: call(client),
            )
            assert done in (["created"], []), position
            check(client, f"nested at instruction {position} of {name}")
        # In a long run, the client drops a broker that owes replies.
        assert broker.connections == 1 or name == "no_answer"


def test_signal_handler_can_call_while_its_thread_waits() -> None:
    outcomes: list[str] = []

    def answer_late(request: Any) -> Any:
        if isinstance(request, m.WaitTask):
            waits.append(request)
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
            return None
        return [reply_created(request), m.WaitReply(waits[0].rid, 1, True, {**TASK, "state": "dead"})]

    waits: list[Any] = []
    with FakeBroker(answer_late) as broker, Client(broker.address) as client:
        before = signal.signal(signal.SIGUSR1, lambda *_: outcomes.append(client.submit("echo").outcome))
        try:
            assert client.wait(ID, 10).state == "dead"
        finally:
            signal.signal(signal.SIGUSR1, before)
    assert outcomes == ["created"]


def test_io_thread_can_call_its_own_client() -> None:
    """Garbage collection can run any ``__del__`` on that thread."""
    outcomes: list[str] = []
    called = threading.Event()

    def call(_cancels: Any) -> None:
        outcomes.extend(client.submit("echo").outcome for _ in range(3))
        called.set()

    with FakeBroker(answer) as broker, Client(broker.address) as client:
        client.register_worker(["echo"], on_cancel=call)
        broker.push(m.CancelRunning(broker.requests[0].session, [[ID, 7, 250]]))
        assert called.wait(10)
        assert outcomes == ["created"] * 3
        check(client, "after a call from the client's thread")
        assert broker.connections == 2


# ---- Clocks ------------------------------------------------------------------------------------------


def stand(_ns: int) -> int:
    return 5_000_000_000


def jump(ns: int) -> int:
    """Shift the time by up to a day in either direction on every reading."""
    return ns + random.Random(ns).randint(-86_400, 86_400) * 1_000_000_000


@pytest.mark.parametrize("moved", [stand, jump])
def test_timeouts_work_with_a_frozen_or_jumping_clock(
    moved: Callable[[int], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some programs freeze time in their tests."""
    real_ns = time.monotonic_ns
    with FakeBroker(answer) as broker, Client(broker.address) as client:
        client.submit("echo")
        monkeypatch.setattr(time, "monotonic_ns", lambda: moved(real_ns()))
        monkeypatch.setattr(time, "time_ns", lambda: abs(moved(real_ns())))
        check(client, "at once")
        broker.drop()
        check(client, "over a lost connection")
        with pytest.raises(BrokerUnavailable):
            client.get(ID, timeout=0.3)
        check(client, "after a time-out")
    with Client("127.0.0.1:1", timeout=0.3) as client, pytest.raises(BrokerUnavailable):
        client.submit("echo")


# ---- Forks -------------------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_call_that_resumes_in_a_forked_child_fails() -> None:
    """A signal handler forks during a wait, and the child returns into the call."""
    children: list[int] = []
    waits: list[Any] = []

    def answer_late(request: Any) -> Any:
        if isinstance(request, m.WaitTask):
            waits.append(request)
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
            return None
        return [reply_created(request), m.WaitReply(waits[0].rid, 1, True, {**TASK, "state": "dead"})]

    def fork(*_: object) -> None:
        children.append(os.fork())
        if children[-1]:
            client.submit("echo")  # This lets the parent's call finish.

    with FakeBroker(answer_late) as broker, Client(broker.address) as client:
        before = signal.signal(signal.SIGUSR1, fork)
        code = 99
        try:
            state = client.wait(ID, 30).state
        except InvalidState as refused:
            code = 7 if "fork" in refused.message else 98
        finally:
            if children == [0]:
                os._exit(code)
            signal.signal(signal.SIGUSR1, before)
        assert state == "dead"
        assert os.waitstatus_to_exitcode(os.waitpid(children[0], 0)[1]) == 7
