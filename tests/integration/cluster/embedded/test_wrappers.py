"""Requests, lifespans, ``start`` and ``stop`` in any order, from any thread and with any queue object."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient

from tests.integration.cluster.embedded.queues import WAIT_S
from tq import App
from tq.app.embedded import embedded


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    path = tmp_path_factory.mktemp("wrappers") / "queue"
    with App().embedded(path, concurrency=0):
        yield path


@pytest.fixture
def create_queue(directory):
    """Return a function that creates another queue object of one app."""
    with App() as app:
        yield lambda: app.embedded(directory, concurrency=0)
        app.embedded(directory).stop()


def is_running(queue):
    return queue.health_problem() is None


def wrap(queue, protocol):
    """Return a function that sends a request to a wrapped application, without a lifespan."""
    if protocol == "asgi":
        client = TestClient(queue.asgi(Starlette()))
        return lambda: client.get("/")
    serve = queue.wsgi(lambda environ, start_response: [])
    return lambda: serve({}, None)


@pytest.mark.parametrize("protocol", ["wsgi", "asgi"])
@pytest.mark.parametrize(
    ("calls", "is_started"),
    [
        ("wrap", True),
        ("stop wrap", True),
        ("other.start other.stop wrap", True),
        ("wrap stop", False),
        ("wrap other.stop", False),
        ("wrap other.start other.stop", False),
        ("stop wrap stop", False),
        ("wrap stop start", True),
    ],
)
def test_request_starts_nothing_if_a_stop_has_followed_the_wrapping(create_queue, protocol, calls, is_started):
    queue = create_queue()
    for call in calls.split():
        if call == "wrap":
            send_request = wrap(queue, protocol)
        else:
            getattr(create_queue() if "." in call else queue, call.removeprefix("other."))()
    send_request()
    assert is_running(queue) == is_started


@pytest.mark.parametrize("protocol", ["wsgi", "asgi"])
@pytest.mark.parametrize(("calls", "count"), [("stop", 1), ("start stop", 1), ("stop start", 0)])
def test_request_after_a_stop_is_logged_once(directory, caplog, protocol, calls, count):
    with App() as app:
        app.task(name="nothing")(lambda: None)
        queue = app.embedded(directory, concurrency=1)
        send_request = wrap(queue, protocol)
        for call in calls.split():
            getattr(queue, call)()
        caplog.clear()
        send_request()
        send_request()
        queue.stop()
    assert caplog.text.count("`stop()`") == count


@pytest.mark.parametrize("shares_object", [True, False])
def test_concurrent_lifespans_share_a_run_until_the_last_one_ends(create_queue, shares_object):
    queue, gate, turn = create_queue(), threading.Barrier(4, timeout=WAIT_S), threading.Lock()

    def serve(_number):
        client = TestClient((queue if shares_object else create_queue()).asgi(Starlette()))
        gate.wait()
        client.__enter__()
        gate.wait()
        with turn:
            client.__exit__()
            return is_running(queue)

    queue.stop()
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(serve, range(4))) == [False, True, True, True]


def test_starts_that_both_find_no_run_share_one(create_queue, monkeypatch):
    gate = threading.Barrier(2, timeout=WAIT_S)
    monkeypatch.setattr(embedded, "is_called_by_script", lambda: gate.wait() < 0)  # It follows the check for a run.
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(lambda _: is_running(create_queue().start()), range(2))) == [True, True]
