"""A repeated submission is compared without its trace, whatever has happened to the existing task."""

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq.model.enums import Feature, Outcome, SubmitOutcome
from tq.model.task_spec import Retry, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.replay_only import TRACE_HEADERS_FORMAT
from tq.statemachine.settings import Settings
from tq.statemachine.tasks.duplicates import find_differences

OLD = TRACE_HEADERS_FORMAT - 1
DUPLICATE, CONFLICT = SubmitOutcome.DUPLICATE, SubmitOutcome.CONFLICT


def traced(trace, baggage="tenant=acme", **others):
    headers = {"traceparent": trace, "tracestate": trace, "sentry-trace": trace, **others}
    return tuple(sorted({**headers, "baggage": f"sentry-trace_id={trace}, {baggage},sentry-release=1"}.items()))


def keep(d):
    pass


def continue_as_new(d):
    d.open_session(types=("echo", *Feature))
    ((id, fence),) = d.claim()
    d.report(id, fence, Outcome.CONTINUE, ["text/plain", b"next"])
    assert d.view(1)["payload"] == b"next"


def expire(d):
    d.execute(c.Cancel([id_of(1)], 0))
    assert d.advance(c.Timer.RETENTION) == 1


def purge(d):
    d.execute(c.Cancel([id_of(1)], 0))
    assert d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))[0][1] is None


def continue_and_purge(d):
    continue_as_new(d)
    purge(d)


FATES = [keep, continue_as_new, expire, purge, continue_and_purge]


def prepare(fate, format_, headers):
    d = Driver(Settings(finished_keep_tasks=0), format_)
    d.submit(1, idempotency_key="key", headers=headers)
    fate(d)
    return d


def repeat(d, headers, **fields):
    """Repeat task 1 by its ID and by its key, and return the outcome that both have."""
    (outcome,) = {d.submit(n, idempotency_key="key", headers=headers, **fields)[0][0] for n in (1, 2)}
    return outcome


@pytest.mark.parametrize("fate", FATES)
def test_only_the_trace_may_differ(fate):
    d = prepare(fate, FORMAT, traced("a"))
    assert repeat(d, traced("a")) == repeat(d, traced("b")) == repeat(d, (("baggage", "tenant=acme"),)) == DUPLICATE
    for headers in (traced("a", "tenant=globex"), traced("a", ""), traced("a", tenant="globex"), ()):
        assert repeat(d, headers) == CONFLICT
    assert repeat(d, traced("b"), payload=b"other") == CONFLICT


@pytest.mark.parametrize("fate", FATES)
def test_older_hashes_still_match(fate):
    d = prepare(fate, OLD, traced("a"))
    assert (repeat(d, traced("a")), repeat(d, traced("b"))) == (DUPLICATE, CONFLICT)
    d.format = FORMAT
    assert repeat(d, traced("a")) == DUPLICATE
    assert repeat(d, traced("b")) == (DUPLICATE if fate in (keep, continue_as_new) else CONFLICT)
    assert repeat(d, traced("a", "tenant=globex")) == CONFLICT


@pytest.mark.parametrize("fate", FATES)
def test_a_traced_repeat_matches_an_older_task_without_a_trace(fate):
    d = prepare(fate, OLD, ())
    d.format = FORMAT
    assert (repeat(d, traced("b", "")), repeat(d, traced("b"))) == (DUPLICATE, CONFLICT)


@pytest.mark.parametrize("own", [{}, {"tq-explicit": "retry"}], ids=["as submitted", "hashed"])
def test_repeats_within_one_batch(own):
    headers = [traced("a", **own), traced("b", **own), traced("a", "tenant=globex", **own)]
    specs = [encode(Spec(id_of(n), "echo", b"", idempotency_key="key", headers=each)) for n, each in enumerate(headers)]
    first, *others = Driver().execute(c.Submit(specs))
    assert (first, [item[0] for item in others]) == (0, [DUPLICATE, CONFLICT])


@pytest.mark.parametrize(
    ("fate", "changes", "parts"),
    [
        (keep, {"type": "other", "payload": b"other"}, ["type", "payload"]),
        (keep, {"delay_ms": 1, "retry": Retry(2)}, ["delay", "retry"]),
        (keep, {"headers": traced("b", "tenant=globex", user="ana")}, ["headers.baggage", "headers.user"]),
        (keep, {"depends_on": ((id_of(7), 0),)}, ["depends_on"]),
        (continue_as_new, {"queue": "other"}, ["queue"]),
        (purge, {"queue": "other"}, []),
    ],
)
def test_differences_are_named(fate, changes, parts):
    d = prepare(fate, FORMAT, traced("a"))
    spec = Spec(id_of(2), "echo", b"", idempotency_key="key", headers=traced("b"))._replace(**changes)
    assert find_differences(d.txn, id_of(1), spec, FORMAT) == parts
