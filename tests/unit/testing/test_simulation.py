"""Behaviour that memory brokers and clusters share: time, idleness, seeds and threads."""

import threading
from datetime import UTC, datetime, timedelta

import pytest

from tests.unit.testing.handlers import CallLog, create_handlers
from tq import App, Client, InvalidRequest, InvalidState, Retry, Snooze, WaitTimeout, sleep, step
from tq.errors import ConfigError
from tq.testing import cluster, memory_broker
from tq.testing.simulation import START

HOUR = 3_600


def test_time_advances_only_on_request() -> None:
    with memory_broker() as broker:
        started = broker.now
        for _ in range(20):
            broker.client.submit("echo")
        assert broker.now - started < timedelta(seconds=0.1)
        broker.advance(90)
        assert timedelta(seconds=90) <= broker.now - started < timedelta(seconds=90.1)


def test_start_time_can_be_set() -> None:
    with memory_broker() as broker:
        assert abs(broker.now - START) < timedelta(seconds=10)
    moment = datetime(2031, 5, 1, 12, tzinfo=UTC)
    with memory_broker(start=moment) as broker:
        assert abs(broker.now - moment) < timedelta(seconds=10)
        submitted = broker.client.submit("echo", not_before=moment + timedelta(hours=1))
        broker.worker(create_handlers(CallLog()))
        broker.advance(HOUR - 60)
        assert broker.client.get(submitted.id).state == "scheduled"
        broker.advance(70)
        assert broker.client.get(submitted.id).state == "completed"


@pytest.mark.parametrize("wrong", [{"lease": 0.5}, {"lease": 1e9}, {"start": datetime(2026, 1, 1)}])
def test_invalid_options_are_rejected(wrong: dict[str, object]) -> None:
    with pytest.raises(InvalidRequest, match=r"lease|start"):
        memory_broker(**wrong)  # type: ignore[arg-type]


def test_advance_validates_seconds() -> None:
    for wrong in (-1, timedelta(seconds=-1), "1"):
        with memory_broker() as broker, pytest.raises(InvalidRequest, match="0 or more"):
            broker.advance(wrong)  # type: ignore[arg-type]


def test_run_until_idle_leaves_later_tasks() -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        broker.worker(create_handlers(call_log))
        ready = [broker.client.submit("echo") for _ in range(10)]
        naps = [broker.client.submit("nap", b"100") for _ in range(2)]
        later = broker.client.submit("echo", delay=HOUR)
        failing = broker.client.submit("fail", b"no", retry=Retry(max_attempts=2, backoff_base=600))
        unknown = broker.client.submit("nobody-does-this")
        broker.run_until_idle()
        states = {broker.client.get(one.id).state for one in ready + naps}
        assert states == {"completed"}
        assert broker.client.get(later.id).state == "scheduled"
        assert broker.client.get(failing.id).state == "scheduled"
        assert broker.client.get(unknown.id).state == "pending"


def test_run_until_done_finishes_all_tasks() -> None:
    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()))
        later = broker.client.submit("echo", delay=HOUR)
        failing = broker.client.submit("fail", b"no", retry=Retry(max_attempts=3, backoff_base=600))
        broker.run_until_done()
        assert broker.client.get(later.id).state == "completed"
        assert broker.client.get(failing.id).state == "dead"


def test_run_until_done_timeout_lists_unfinished_tasks() -> None:
    with memory_broker() as broker:
        broker.client.submit("nobody-does-this")
        with pytest.raises(WaitTimeout, match=r"run_until_done.* 100 s .*\{'pending': 1\}.*by worker: none"):
            broker.run_until_done(timeout=100)


def test_errors_are_the_raised_exceptions() -> None:
    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()))
        submitted = broker.client.submit("fail", b"a reason", retry=Retry(max_attempts=1))
        broker.run_until_idle()
        [(id, error)] = broker.errors
        assert id == submitted.id
        assert isinstance(error, ValueError)
        trace = broker.client.get(submitted.id).history[-1].error
        assert trace is not None
        assert "a reason" in str(trace)
        assert "tq/testing" not in str(trace), "our frames are no use to users"


def run_scenario(seed: int, size: int) -> tuple[list[object], list[object]]:
    """Run a fixed scenario, and return the handlers' calls and the events."""
    call_log = CallLog()
    with cluster(size, seed=seed) as nodes:
        events = nodes.client.events()
        for number in range(2):
            nodes.worker(create_handlers(call_log), concurrency=3, name=f"w{number}")
        for number in range(8):
            nodes.client.submit(("echo", "nap", "doze", "fail")[number % 4], b"1", retry=Retry(max_attempts=3))
        nodes.advance(0.5)
        if size > 1:
            nodes.kill("leader")
        nodes.advance(6)
        seen: list[object] = []
        while len(seen) < 20:
            seen.append(next(events))
        return [*call_log.entries, nodes.now], seen


@pytest.mark.parametrize("size", [1, 3])
def test_same_seed_gives_the_same_run(size: int) -> None:
    assert run_scenario(7, size) == run_scenario(7, size)


def test_different_seed_gives_a_different_run() -> None:
    assert run_scenario(7, 1)[1] != run_scenario(8, 1)[1]


def test_exception_gets_a_note_with_the_seed() -> None:
    with pytest.raises(ZeroDivisionError) as caught, memory_broker(seed=12) as broker:  # noqa: PT012
        broker.advance(5)
        raise ZeroDivisionError
    assert caught.value.__notes__ == ["tq.testing: seed=12, after 5.000 s of virtual time"]


def test_other_threads_can_drive_the_simulation() -> None:
    """The test clients of web frameworks do this."""
    results: list[bytes | None] = []

    def elsewhere(client: Client) -> None:
        # A timeout could expire, because a thread may advance the clock while another one runs the handler.
        results.append(client.wait(client.submit("echo", b"x").id).result)

    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()))
        threads = [threading.Thread(target=elsewhere, args=(broker.client,)) for _ in range(5)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert results == [b"x"] * 5
        assert broker.client.stats()["tasks"]["completed"] == 5


def test_simulation_can_be_entered_only_once() -> None:
    broker = memory_broker()
    with pytest.raises(InvalidState, match=r"with memory_broker\(\) as broker"):
        broker.client.stats()
    with broker:
        broker.client.stats()
    with pytest.raises(InvalidState, match="only once"):
        broker.__enter__()


def test_duplicate_worker_name_is_rejected() -> None:
    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()), name="w")
        for name in ("w", "n1", "client"):
            with pytest.raises(ConfigError, match="another name"):
                broker.worker(create_handlers(CallLog()), name=name)


def test_invalid_app_is_rejected() -> None:
    with memory_broker() as broker:
        with pytest.raises(ConfigError, match="Handlers` instance, got <object"):
            broker.worker(object())
        with pytest.raises(ConfigError, match="no tasks yet"):
            broker.worker(type(create_handlers(CallLog()))())
        with pytest.raises(ConfigError, match="App` instance, got <module 'pytest'"):
            broker.run(pytest)  # A module instead of its app.


def test_idle_time_takes_few_steps() -> None:
    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()))
        broker.advance(1)
        steps = 0
        settle = broker._runtime._settle

        def counted() -> None:
            nonlocal steps
            steps += 1
            settle()

        broker._runtime._settle = counted  # type: ignore[method-assign]
        broker.advance(40 * 24 * HOUR)
        assert 0 < steps < 100, "each step costs a tenth of a millisecond or so"


def test_worker_sends_its_apps_requests_to_the_simulation() -> None:
    app = App()

    @app.task
    def greet() -> str:
        return "hello"

    with memory_broker() as broker:
        broker.worker(app)
        assert app.has_client_override
        assert greet.submit().result() == "hello"
    assert not app.has_client_override


def test_id_may_be_reused_after_the_deduplication_window() -> None:
    id = "0192f3c4-0000-7000-8000-000000000001"
    with memory_broker() as broker:
        broker.client.submit("echo", id=id)
        broker.client.cancel(id)
        broker.advance(72 * HOUR)
        assert broker.client.submit("echo", id=id).outcome == "created"


@pytest.mark.parametrize("wait", ["child", "sleep", "limit"])
def test_advance_suspends_waiting_def_tasks_instead_of_overshooting(wait: str) -> None:
    mine = App()
    child = mine.task(name="child")(lambda: None)
    call = step(name="call", limits=[mine.limit("api", rate="1/900ms burst 1")])(lambda: None)
    waits = {"child": lambda: child.options(delay=3).task().result(), "sleep": lambda: sleep(3), "limit": call}

    @mine.durable_task
    def parent() -> None:
        waits[wait]()

    with memory_broker() as broker:
        broker.run(mine)
        handles = [parent.submit() for _ in range(6)]
        for seconds in (0.5, 0.7, 2):
            start = broker.now
            broker.advance(seconds)
            assert (broker.now - start).total_seconds() == seconds
        broker.run_until_done()
        assert [(handle.status().state, handle.status().attempt) for handle in handles] == [("completed", 1)] * 6


def test_longest_lease_works() -> None:
    app = App()

    @app.task
    def answer() -> int:
        return 42

    with memory_broker(lease=24 * HOUR) as broker:
        broker.run(app)
        broker.advance(25 * HOUR)
        assert answer.submit().result() == 42


def test_too_many_snoozes_violate_no_guarantee() -> None:
    app = App()

    @app.task(retry=Retry(max_attempts=1))
    def poll() -> None:
        raise Snooze(1)

    with memory_broker() as broker:
        broker.run(app)
        assert broker.client.wait(poll.submit().id).state == "dead"
