"""A durable task stops retrying when every attempt would only replay a step's final error."""

import itertools
from contextlib import suppress

import pytest

from tq import App, Retry, WaitTimeout, current, step
from tq.testing import memory_broker

FUTILE = ["raised again", "translated", "retry after"]
CURABLE = ["finally", "no cleanup", "failing cleanup", "caught fallback", "other error", "mixed group", "plain task"]


@pytest.mark.parametrize("case", FUTILE + CURABLE)
def test_retries_end_only_if_they_cannot_help(case: str) -> None:
    app, calls, runs = App(), [], itertools.count(1)

    @step(name="call")
    def call(name: str, failures: int = 0) -> None:
        calls.append(name)
        if calls.count(name) <= failures:
            raise ConnectionError(name)

    def dunning() -> None:
        call("remind")
        try:
            call("collect", 3)
        except ConnectionError as error:
            if case in ("no cleanup", "finally"):
                raise
            call("notify")
            match case:
                case "translated":
                    raise LookupError from error
                case "retry after":
                    raise Retry.after(1) from error
                case "failing cleanup":
                    call("close", 3)
                    return
                case "caught fallback":
                    with suppress(ConnectionError):
                        call("fallback", 3)
                        return
                case "other error" | "mixed group" | "plain task" if next(runs) > 6:
                    return
                case "other error":
                    raise OSError from None
                case "mixed group":
                    raise ExceptionGroup("both", [error, OSError()]) from None
            raise
        finally:
            if case == "finally":
                call("close")

    task = (app.task if case == "plain task" else app.durable_task)(name="dunning")(dunning)
    with memory_broker() as broker:
        broker.run(app)
        handle = task.submit()
        broker.advance(900)
        status = handle.status()
        if case in CURABLE:
            assert status.state == "completed"
            return
        assert (status.state, status.reason, status.attempt, calls.count("collect")) == ("dead", "futile", 5, 1)
        assert handle.explain().facts["is_error_replayed"]


def test_saga_is_compensated_without_waiting_for_futile_retries() -> None:
    app, calls = App(), []

    @app.task(name="release")
    def release() -> None:
        calls.append("release")

    @step(name="reserve", undo=release)
    def reserve() -> None:
        raise ConnectionError

    @step(name="close")
    def close() -> None:
        calls.append("close")

    @app.durable_task(name="order")
    def order() -> None:
        try:
            reserve()
        except ConnectionError:
            close()
            raise

    with memory_broker() as broker:
        broker.run(app)
        handle = order.submit()
        broker.advance(120)
        assert (handle.status().state, calls) == ("dead", ["close", "release"])


@pytest.mark.parametrize(("retry", "last_attempt"), [({}, 5), ({"retry": Retry(max_attempts=7)}, 7)])
def test_function_reaches_its_last_attempt_and_recognizes_it(retry: dict[str, Retry], last_attempt: int) -> None:
    app = App()

    @step(name="charge")
    def charge() -> None:
        raise ConnectionError

    audit = step(name="audit")(lambda: None)

    @app.durable_task(name="order", **retry)
    def order() -> int:
        try:
            charge()
        except ConnectionError as error:
            audit()
            if current().will_retry(error):
                raise
        return current().attempt

    with memory_broker() as broker:
        broker.run(app)
        assert order.submit().result(timeout=900) == last_attempt


def test_will_retry_is_false_for_an_expired_wait() -> None:
    app = App()
    approval = app.promise("approval", bool)

    @app.durable_task(name="order")
    def order() -> bool:
        try:
            return approval.task().result(timeout=60)
        except WaitTimeout as error:
            return current().will_retry(error)

    with memory_broker() as broker:
        broker.run(app)
        assert order.submit().result(timeout=900) is False
