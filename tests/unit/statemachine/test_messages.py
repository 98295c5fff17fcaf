"""The wording of explanations, rejections and stored errors."""

import hashlib
from string import Formatter
from typing import Any

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import Driver, id_of
from tq.errors import TqError
from tq.model import cbor, legacy_text
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import ON_FAILURE, ON_SUCCESS, Retry, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine import format_version, stored_text
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.commands import Timer
from tq.statemachine.replay_only import DURABLE_FORMAT, MESSAGE_CODES_FORMAT
from tq.statemachine.views import failures, queries
from tq.store.tables import Table

YES = [int(Outcome.COMPLETE), ["application/json", b"true"]]
TEMPLATES = {name: text for name, text in vars(stored_text).items() if isinstance(text, stored_text.Template)}
FIELDS = {
    "id": "a" * 32,
    "holder": "b" * 32,
    "holder_type": "'ship'",
    "key": "'ana'",
    "on": "success",
    "options": "`order_key`",
    "state": "pending",
    "code": "CONFLICT",
    "count": "1000",
    "cycle": "A → B → A",
    "target": "a" * 32,
    "timeout": "1 s",
    "type": "'bill'",
}


def stored_bytes(driver: Driver, table: Table) -> bytes:
    return b"".join(value for _key, value in driver.txn.scan(table, b"", None, 100))


def example(template):
    names = {name for _text, name, _spec, _conversion in Formatter().parse(template.sentence) if name}
    cause = example(stored_text.ORDER_KEY_HELD) if "cause" in names else None
    return template(cause, **{name: FIELDS[name] for name in names - {"cause"}})


@pytest.fixture(params=[DURABLE_FORMAT, MESSAGE_CODES_FORMAT])
def driver(request):
    return Driver(format_=request.param)


def assert_stored(driver, table, message):
    """Older formats store the fixed sentence, and newer ones only the code and fields."""
    is_legacy = format_version.load(driver.txn) < MESSAGE_CODES_FORMAT
    sentence = legacy_text.STORED_SENTENCES[message.code].format(**message.fields)
    assert (sentence.encode() in stored_bytes(driver, table)) == is_legacy
    assert (cbor.dumps([message.code, message.fields]) in stored_bytes(driver, table)) != is_legacy


def test_stored_sentences_never_change() -> None:
    """Changing one would make old log entries produce a different state."""
    sentences = [sorted(legacy_text.STORED_SENTENCES.items()), stored_text.TASK_UNKNOWN, stored_text.TASK_PURGED]
    assert hashlib.sha256(repr(sentences).encode()).hexdigest()[:16] == "746cbd08a867dff3"


def test_displayed_wording_of_stored_messages(snapshot: Any) -> None:
    assert {name: example(template).render() for name, template in TEMPLATES.items()} == snapshot


@pytest.mark.parametrize("state_format", [DURABLE_FORMAT, MESSAGE_CODES_FORMAT])
def test_stored_messages_decode_to_their_fields_and_hide_references(state_format) -> None:
    without_sentence = {each for each in TEMPLATES.values() if each.code not in legacy_text.STORED_SENTENCES}
    newer = without_sentence if state_format < MESSAGE_CODES_FORMAT else set()
    for template in set(TEMPLATES.values()) - {stored_text.TIMED_OUT} - newer:
        message = example(template)
        stored = cbor.loads(cbor.dumps(message.to_stored(state_format)))
        assert stored_text.decode(stored) == message
        redacted = stored_text.render(stored, stored_text.hide_all)
        assert "target" in message.fields or (FIELDS["id"] not in redacted and FIELDS["holder"] not in redacted)


@pytest.mark.parametrize(("error_type", "traceback"), [("ValueError", ""), ("TimedOut", "t")])
def test_handler_errors_are_not_reworded(error_type, traceback) -> None:
    error = [error_type, legacy_text.STORED_SENTENCES["timed_out"], traceback]
    assert stored_text.render_attempt_error(error, 1_000, None) == error


def test_timeout_error_shows_the_timeout_in_every_view(driver) -> None:
    driver.open_session()
    driver.submit(1, timeout_ms=1_500, retry=Retry(1))
    driver.claim()
    driver.now_ms += 1_500
    event = next(iter(driver.apply(c.Advance(int(Timer.TIMEOUT), 1, 0)).events))
    task = driver.view(1)
    message = task["error"][1]
    assert "timeout of 1.5 s" in message
    assert task["history"][0]["error"][1] == message
    assert event[5] == ["TimedOut", message]
    assert explain(driver.txn, id_of(1), driver.now_ms, None)[0].endswith(message)
    search = failures.FailureSearch()
    list(search.run(driver.txn))
    assert [group.message for group in search.groups.values()] == [message]
    assert_stored(driver, Table.HISTORY, stored_text.TIMED_OUT())


def test_purge_rejection_is_rendered_for_each_repetition(driver) -> None:
    driver.submit(1)
    purge = c.Purge(driver.new_operation_id(), [id_of(1)])
    message = stored_text.NOT_PURGEABLE(state="pending")
    for _ in range(2):
        assert driver.execute(purge)[0][1][1] == message.render()
    assert_stored(driver, Table.OPERATIONS, message)


def test_rejected_compensation_is_rendered(driver) -> None:
    driver.open_session(types=("echo", *Feature))
    driver.submit(1, 2)
    ((id, fence),) = driver.claim()
    driver.execute(c.StepsAppend([[id, fence, 0, b"row", encode(Spec(id_of(2), "refund", b"")), False]]))
    driver.fail(id, fence, permanent=True)
    _sentence, facts = explain(driver.txn, id, driver.now_ms, None)
    assert facts["refused_undos"] == [[id_of(2), "refund", stored_text.ID_TAKEN().render()]]
    assert_stored(driver, Table.HISTORY, stored_text.ID_TAKEN())


def test_explanations(snapshot: Any) -> None:
    driver = Driver()
    driver.open_session(queues=("default", "narrow", "slow"))
    for queue, change in {"narrow": ["concurrency", 1], "slow": ["rate", "1/m"], "paused": ["paused", True]}.items():
        driver.execute(c.QueueSet(driver.new_operation_id(), queue, "ana", [change]))
    driver.submit(1, 2, concurrency_key=("k", 1))
    driver.submit(3, 4, order_key="o")
    driver.submit(5, 6, rate_key=("r", "1/m"))
    driver.submit(7, 8, queue="narrow")
    driver.submit(9, 10, queue="slow")
    driver.submit(11, 12, 13, 14, 15)
    fences = dict(driver.claim(100))
    driver.complete(id_of(11), fences[id_of(11)])
    driver.report(id_of(12), fences[id_of(12)], Outcome.FAIL, [["E", "m", "t"], False, 60_000])
    driver.fail(id_of(13), fences[id_of(13)], permanent=True)
    driver.report(id_of(14), fences[id_of(14)], Outcome.SNOOZE, 60_000)
    driver.execute(c.Cancel([id_of(15)], 10_000))
    driver.submit(16, 17)
    driver.submit(18, queue="paused")
    driver.submit(19, type="unknown")
    driver.submit(20, depends_on=((id_of(1), ON_SUCCESS),))
    driver.submit(21, depends_on=((id_of(13), ON_SUCCESS),))
    driver.submit(22, depends_on=((id_of(11), ON_FAILURE),))
    driver.submit(23, 24, debounce=("d", 60_000, 0))
    driver.submit(25, expires_in_ms=1)
    driver.submit(26, promise=True)
    driver.execute(c.SubmitGroups([encode(Spec(id_of(27), "echo", b""))], [[id_of(28), "g", None, [id_of(27)], []]]))
    driver.execute(c.SubmitGroups([], [[id_of(29), "open", 60_000, [], []]]))
    driver.now_ms += 2_000
    driver.advance(Timer.EXPIRES)
    workers = Workers(driver.txn)
    assert [explain(driver.txn, id_of(n), driver.now_ms, workers)[0] for n in range(1, 30)] == snapshot


def test_rejections(snapshot: Any) -> None:
    driver = Driver()
    driver.submit(1)
    driver.submit(2, 3, promise=True)
    driver.execute(c.Settle(id_of(2), YES, "ana"))
    driver.execute(c.Cancel([id_of(3)], 0))
    key = c.KeyCreate("a" * 12, "ci", ["sha256", bytes(32)], ["read"], [], None, None, "ana")
    driver.execute(key)
    commands = [
        c.Settle(id_of(1), YES, "ana"),
        c.Settle(id_of(2), [int(Outcome.FAIL), ["E", "m", ""]], "ana"),
        c.Settle(id_of(3), YES, "ana"),
        c.RunAgain(id_of(9), id_of(1), []),
        c.RunAgain(id_of(9), id_of(2), []),
        c.QueueSet(driver.new_operation_id(), "mail", "ana", [["max_lenght", 1]]),
        c.QueueSet(driver.new_operation_id(), "mail", "ana", [["concurrency", 0]]),
        c.JobBegin(driver.new_operation_id(), 0, queries.filter_to_command({"state": "completed"})),
        c.KeyCreate("b" * 12, "ci", key.secret, ["read"], [], None, None, "ana"),
        c.KeyCreate("b" * 12, "root", key.secret, ["admin"], ["mail"], None, None, "ana"),
        c.KeyRevoke("nobody"),
        c.SessionDrain(id_of(7)),
    ]
    errors = [driver.execute(command) for command in commands]
    assert all(isinstance(error, TqError) for error in errors)
    assert [f"{error.code}: {error.message}" for error in errors] == snapshot
