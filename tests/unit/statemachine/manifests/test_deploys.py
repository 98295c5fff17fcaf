"""Stored manifests, and the rules of log format 7 that depend on them."""

import pytest

from tests.unit.statemachine.declarations import declaration
from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.errors import Backpressure, Conflict, InvalidRequest, PayloadTooLarge, PermissionDenied, SessionLost
from tq.model.enums import Feature, Outcome, SubmitOutcome
from tq.model.named_limits import LimitUse, Settlement
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.replay_only import PUBLISHED_LIMITS_FORMAT
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.statemachine.settings import Settings
from tq.store import keys
from tq.store.tables import Table

OTHER, THIRD = id_of(1001), id_of(1002)
TYPES = ("echo", "other", *Feature)


def start(d, session, *tasks, queues=("mail",)):
    d.open_session(session, TYPES, queues)
    return d.execute(c.ManifestDeclare(session, list(tasks), []))


def timeout_of(d, **fields):
    d.restart()
    number = d.index
    assert d.submit(number, **fields) == [0]
    return d.view(number)["timeout_ms"]


def test_deploys_change_the_options_of_a_repeated_kind_of_submission():
    d = Driver()
    d.submit(1, queue="mail")
    start(d, SESSION, declaration(timeout_ms=1))
    d.submit(2, queue="mail")
    start(d, OTHER, declaration())
    d.submit(3, queue="mail")
    d.execute(c.SessionClose(OTHER))
    d.submit(4, queue="mail")
    assert [d.view(number)["timeout_ms"] for number in (1, 2, 3, 4)] == [None, 1, None, 1]


def test_newest_connected_version_applies_and_the_last_one_persists():
    d = Driver()
    start(d, SESSION, declaration(timeout_ms=1))
    start(d, OTHER, declaration(timeout_ms=2))
    start(d, THIRD, declaration(timeout_ms=1))
    assert timeout_of(d) == 2
    d.execute(c.SessionClose(OTHER))
    assert timeout_of(d) == 1
    d.execute(c.SessionsEnd([SESSION, THIRD]))
    assert (timeout_of(d), len(d.machine.manifests.versions)) == (1, 1)


@pytest.mark.parametrize(("option", "end"), [("expires_in_ms", "expires_ms"), ("deadline_ms", "deadline_ms")])
@pytest.mark.parametrize("is_absolute", [False, True])
@pytest.mark.parametrize(
    ("format_", "wait_ms", "own_ms", "expected_ms"),
    [
        (PUBLISHED_LIMITS_FORMAT, 7000, None, 12_000),
        (PUBLISHED_LIMITS_FORMAT, 5000, None, 10_000),
        (PUBLISHED_LIMITS_FORMAT, 3000, None, 5000),
        (PUBLISHED_LIMITS_FORMAT, 7000, 6000, 6000),
        (PUBLISHED_LIMITS_FORMAT, limits.DURATION_MS_MAX - 1, None, limits.DURATION_MS_MAX),
        (PUBLISHED_LIMITS_FORMAT - 1, 7000, None, 5000),
    ],
)
def test_published_time_limit_outlasts_the_submitted_delay(
    option, end, is_absolute, format_, wait_ms, own_ms, expected_ms
):
    d = Driver(Settings(), format_)
    start(d, SESSION, declaration(**{option: 5000}))
    fields = {option: own_ms} | ({"not_before_ms": d.now_ms + wait_ms} if is_absolute else {"delay_ms": wait_ms})
    d.submit(1, **fields)
    assert d.view(1)[end] - d.view(1)["created_ms"] == expected_ms
    assert d.submit(1, **fields)[0][0] == SubmitOutcome.DUPLICATE


def test_worker_from_before_the_format_switch_does_not_replace_the_version_that_caused_it():
    d = Driver()
    d.open_session(SESSION, TYPES, ["mail"])
    start(d, OTHER, declaration(timeout_ms=2))
    d.execute(c.ManifestDeclare(SESSION, [declaration(timeout_ms=1)], [], is_late=True))
    assert timeout_of(d) == 2
    d.execute(c.SessionClose(OTHER))
    assert timeout_of(d) == 1


def test_version_keeps_the_types_and_queues_that_no_other_takes_over():
    d = Driver()
    start(d, SESSION, declaration(timeout_ms=1), declaration("other", timeout_ms=2))
    d.execute(c.SessionClose(SESSION))
    start(d, OTHER, declaration(queue="staging", timeout_ms=3), queues=["staging"])
    assert (timeout_of(d, queue="mail"), timeout_of(d, queue="staging")) == (1, 3)
    start(d, THIRD, declaration(timeout_ms=4))
    assert (timeout_of(d, queue="mail"), timeout_of(d, type="other")) == (4, 2)


@pytest.mark.parametrize("purge", [c.Purge(id_of(9), [id_of(1)]), c.Advance(int(c.Timer.RETENTION), 10, 0)])
def test_repeat_is_compared_as_submitted_even_after_a_deploy_and_a_purge(purge):
    d = Driver()
    start(d, SESSION, declaration(timeout_ms=1))
    d.submit(1, idempotency_key="k")
    start(d, OTHER, declaration(queue="moved", timeout_ms=2))

    def outcomes():
        repeats = [{}, {"headers": (("tq-explicit", "timeout"),)}, {"queue": "mail", "timeout_ms": 1}]
        return [d.submit(number, idempotency_key="k", **fields)[0][0] for fields in repeats for number in (1, 2)]

    expected = [SubmitOutcome.DUPLICATE] * 4 + [SubmitOutcome.CONFLICT] * 2
    assert outcomes() == expected
    d.execute(c.Cancel([id_of(1)], 0))
    d.now_ms += limits.FINISHED_KEEP_MS_DEFAULT + 1
    d.execute(purge)
    assert d.txn.get(Table.KEYS, keys.submitted_content(id_of(1))) is None
    assert outcomes() == expected


def test_restricted_submission_is_checked_against_a_manifest_that_overtook_it():
    d = Driver()
    start(d, SESSION, declaration())
    specs = [encode(Spec(id_of(1), "echo", b""))]
    assert isinstance(d.execute(c.SubmitScoped(specs, False, ["default"])), Backpressure)
    assert d.execute(c.SubmitScoped(specs, False, ["mail"])) == [0]


def test_rejected_manifest_changes_nothing(monkeypatch):
    d = Driver()
    start(d, SESSION, declaration())
    d.execute(c.KeyCreate("a" * 12, "shop", ["sha256", bytes(32)], ["work"], ["shop"], None, None, "ana"))
    d.execute(c.KeySessionOpen(OTHER, "w", ["echo"], ["shop"], "a" * 12))
    monkeypatch.setattr(limits, "MANIFEST_BYTES_MAX", 200)
    before = d.digest()
    for error, fields in {
        SessionLost: (THIRD, [declaration()], []),
        Conflict: (SESSION, [declaration(timeout_ms=1)], []),
        InvalidRequest: (OTHER, [declaration(timeout_ms=-1)], []),
        PayloadTooLarge: (OTHER, [declaration()] * 10, []),
        PermissionDenied: (OTHER, [declaration()], [["billing.daily", True]]),
    }.items():
        assert type(d.execute(c.ManifestDeclare(*fields))) is error
    assert d.digest() == before


def test_full_cluster_evicts_only_dormant_versions(monkeypatch):
    monkeypatch.setattr(limits, "MANIFESTS_MAX", 1)
    d = Driver()
    start(d, SESSION, declaration(timeout_ms=1))
    assert isinstance(start(d, OTHER, declaration("other")), InvalidRequest)
    d.execute(c.SessionClose(SESSION))
    assert start(d, OTHER, declaration("other")) is None
    assert timeout_of(d) is None


@pytest.mark.parametrize(
    ("table", "prefix"),
    [(Table.KEYS, keys.manifest()), (Table.KEYS, keys.manifest_state(b"")), (Table.SESSIONS, SESSION)],
    ids=["manifest", "state", "session"],
)
def test_store_can_be_salvaged_without_a_row_that_a_manifest_needs(table, prefix):
    d = Driver()
    start(d, SESSION, declaration(timeout_ms=1))
    key, _value = d.txn.first(table, prefix, keys.prefix_end(prefix))
    d.txn.delete(table, key)
    assert repair(d.txn) == Losses()
    d.restart()
    start(d, OTHER, declaration(timeout_ms=1))
    assert timeout_of(d) == 1


def start_limited(format_, uses, count=1):
    d = Driver(format_=format_)
    d.open_session(types=TYPES)
    d.execute(c.LimitsDeclare(SESSION, [[use.name, "quota", "100/d"] for use in uses]))
    d.submit(*range(1, count + 1), limits=tuple(uses))
    return d, d.claim(count)


@pytest.mark.parametrize(
    ("format_", "shared", "state"), [(6, "", "dead"), (7, "", "pending"), (7, "cdef", "scheduled")]
)
def test_task_accumulates_up_to_six_limits(format_, shared, state):
    d, [lease] = start_limited(format_, [LimitUse("a", "k"), LimitUse("b", "k"), *map(LimitUse, shared)])
    d.report(*lease, Outcome.LIMITED, [[["new", "k", 1]], None])
    assert (d.state(1), d.view(1)["attempt"]) == (state, state == "dead")


@pytest.mark.parametrize(("format_", "state"), [(6, "scheduled"), (7, "pending")])
def test_resume_wakes_rejected_calls_in_slices(format_, state, monkeypatch):
    monkeypatch.setattr(limits, "KEY_LIMIT_SLICE_TASKS", 2)
    d, leases = start_limited(format_, [LimitUse("a")], count=3)
    for lease in leases:
        d.execute(c.LimitsSettle([Settlement(*lease, 0, pause=["a", None, 60_000]).to_wire()]))
        d.report(*lease, Outcome.SNOOZE, 60_000)
    d.execute(c.LimitChange("a", "resume"))
    assert [d.state(number) for number in (1, 2, 3)] == [state, state, "scheduled"]
    d.advance(c.Timer.LIMIT_RESUMED)
    assert d.state(3) == state


def test_batch_with_published_options_waits_for_the_overrun_of_an_inherited_schedule() -> None:
    """Release 0.15.0 creates such a batch on the general path, and all nodes must agree."""
    d = Driver(format_=14)
    d.open_session(types=("echo", "mail", *map(str, Feature)))
    assert d.execute(c.ManifestDeclare(SESSION, [declaration("mail", "default", timeout_ms=5)], [])) is None
    plan = {"expression": "@every 1h", "task": encode(Spec(bytes(16), "echo", b"", timeout_ms=5)), "overlap": "skip"}
    d.apply(c.CronSet(d.new_operation_id(), "nightly", plan, "ana"), c.CronRun(id_of(1), "nightly"))
    d.claim()
    d.now_ms += 10_000
    d.advance(c.Timer.TIMEOUT)
    inheriting = Spec(id_of(2), "echo", b"", headers=(("tq-cron", "nightly"),))
    d.apply(c.Submit([encode(inheriting), encode(Spec(id_of(3), "mail", b"", timeout_ms=5))]))
    assert (d.state(2), d.state(3)) == ("scheduled", "pending")
