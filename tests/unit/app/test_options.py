"""Task options: checking their names, merging them, and deciding which errors are permanent."""

import datetime
from typing import Any, get_type_hints

import attrs
import pytest

from tq import TaskSpec
from tq.calls import options as o
from tq.client.specs import Retry
from tq.errors import ConfigError, InvalidRequest
from tq.worker.middleware import MiddlewareFailed


def test_every_option_is_a_task_spec_field() -> None:
    spec_fields = {field.name for field in attrs.fields(TaskSpec)}
    elsewhere = {
        "type",
        "payload",
        "content_type",
        "promise",
        "kept_for",
    }  # These are set by the call, by app.promise, or by a waiting task.
    assert (spec_fields - elsewhere) | {"undo"} == o.SUBMISSION_OPTIONS  # `undo` is a separate task.
    assert o.DECLARATION_OPTIONS - o.EXECUTION_OPTIONS < o.SUBMISSION_OPTIONS
    assert get_type_hints(o.Options).keys() == o.SUBMISSION_OPTIONS
    described = f"{o.Options.__doc__}{TaskSpec.__doc__}"
    for name in o.SUBMISSION_OPTIONS:
        assert f"    {name}: " in described, name
    for name in o.EXECUTION_OPTIONS:
        assert f"    {name}: " in (o.TaskOptions.__doc__ or ""), name


def test_unknown_option_suggests_the_closest_name() -> None:
    o.check_names("f.options()", ["queue", "delay"], o.SUBMISSION_OPTIONS)
    with pytest.raises(TypeError, match=r"f\.options\(\) has no option 'prioritty'\. Did you mean 'priority'\?"):
        o.check_names("f.options()", ["prioritty"], o.SUBMISSION_OPTIONS)
    with pytest.raises(TypeError, match=r"'x'.*: concurrency, "):
        o.check_names("f.options()", ["x"], o.SUBMISSION_OPTIONS)
    with pytest.raises(TypeError, match="'executor'"):
        o.check_names("f.options()", ["executor"], o.SUBMISSION_OPTIONS)


def test_later_options_override_earlier_ones() -> None:
    before = {"queue": "a", "timeout": 5, "headers": {"x": "1", "y": "1"}, "delay": 5}
    assert o.merge_options(before, {"timeout": None, "headers": {"y": "2"}}) == {
        "queue": "a",
        "timeout": None,
        "headers": {"x": "1", "y": "2"},
        "delay": 5,
    }
    assert o.merge_options(before, {"headers": None})["headers"] is None
    assert "delay" not in o.merge_options(before, {"not_before": 5.0})
    assert "not_before" not in o.merge_options({"not_before": 5.0}, {"delay": 1})
    assert before["timeout"] == 5


def test_static_spec_fields() -> None:
    tags = iter(["a", "b"])
    retry = Retry(3)
    options = {"tags": tags, "timeout": None, "unique": "k", "retry": retry, "headers": {"a": "b"}}
    fields = o.static_spec_fields(options)
    assert fields == {"tags": ("a", "b"), "retry": retry, "headers": {"a": "b"}}
    TaskSpec("t", b"", **fields)
    with pytest.raises(InvalidRequest, match="tags"):
        o.static_spec_fields({"tags": "abc"})
    moment = datetime.datetime.now(datetime.UTC)
    assert o.static_spec_fields({"not_before": moment, "priority": 0, "delay": 0}) == {
        "not_before": moment,
        "priority": 0,
        "delay": 0,
    }
    with pytest.raises(InvalidRequest, match="tags is 5: must be a list of strings"):
        o.static_spec_fields({"tags": 5})
    with pytest.raises(InvalidRequest, match="headers is 'a': must be a dict"):
        o.static_spec_fields({"headers": "a"})


class Status(Exception):
    def __init__(self, code: int) -> None:
        self.code = code


ERRORS: list[BaseException] = [ConnectionError("x"), ValueError("x"), Status(404), Status(503)]


@pytest.mark.parametrize(
    ("retry_on", "give_up_on", "permanent"),
    [
        (ConnectionError, None, [False, True, True, True]),
        (OSError, None, [False, True, True, True]),
        (None, ValueError, [False, True, False, False]),
        (None, (ValueError, lambda error: isinstance(error, Status) and error.code < 500), [False, True, True, False]),
        ([OSError, Status], [lambda error: getattr(error, "code", 0) == 404], [False, True, True, False]),
        ((), None, [True, True, True, True]),
        (None, (), [False, False, False, False]),
        (Exception, ValueError, [False, True, False, False]),
    ],
)
def test_matchers_decide_which_errors_are_permanent(retry_on: Any, give_up_on: Any, permanent: list[bool]) -> None:
    test = o.make_permanence_check(retry_on, give_up_on)
    assert test is not None
    assert [bool(test(error)) for error in ERRORS] == permanent


@pytest.mark.parametrize(
    ("retry_on", "give_up_on", "permanent"),
    [
        (OSError, None, [False, True, True]),
        ([OSError, lambda error: getattr(error, "code", 0) == 503], None, [False, True, False]),
        (None, ValueError, [False, True, False]),
        (ExceptionGroup, None, [False, False, False]),
        (Exception, ExceptionGroup, [True, True, True]),
    ],
)
def test_exception_group_is_classified_by_its_contents(retry_on: Any, give_up_on: Any, permanent: list[bool]) -> None:
    """Nurseries and task groups wrap even a single error in a group."""
    refused = ConnectionError("x")
    groups = [
        ExceptionGroup("one", [ExceptionGroup("deeper", [refused])]),
        ExceptionGroup("two", [refused, ValueError("x")]),
        ExceptionGroup("two", [refused, Status(503)]),
    ]
    test = o.make_permanence_check(retry_on, give_up_on)
    assert test is not None
    assert [bool(test(error)) for error in groups] == permanent


def test_middleware_error_is_classified_by_its_cause() -> None:
    """A brief database outage must not permanently fail a task that retries on that error."""
    error = MiddlewareFailed("Database.before() raised ConnectionError")
    error.__cause__ = ConnectionError()
    for retry_on, give_up_on, permanent in (
        (OSError, None, False),
        (ValueError, None, True),
        (MiddlewareFailed, None, False),
        (None, ConnectionError, True),
        (None, ValueError, False),
    ):
        test = o.make_permanence_check(retry_on, give_up_on)
        assert test is not None
        assert bool(test(error)) is permanent


def test_no_check_without_matchers() -> None:
    assert o.make_permanence_check(None, None) is None


@pytest.mark.parametrize("test", [5, "ValueError", int, (ValueError, 5)])
def test_invalid_matcher_is_rejected(test: Any) -> None:
    with pytest.raises(ConfigError, match=r"`retry_on=`"):
        o.make_permanence_check(test, None)
    with pytest.raises(ConfigError, match="`give_up_on=`"):
        o.make_permanence_check(None, test)


def test_permanent_error_gives_a_reason() -> None:
    named = o.make_permanence_check(None, [ConnectionError, ValueError])
    others = o.make_permanence_check(OSError, None)
    assert named is not None
    assert others is not None
    assert named(ValueError()) == "ValueError is in give_up_on"
    assert others(ExceptionGroup("x", [OSError(), Status(404)])) == "Status is not in retry_on"
