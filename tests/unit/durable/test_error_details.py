"""Tests of the structure, classes and credentials of stored step errors. Real libraries have an integration test."""

import copy
import logging
import subprocess
import sys
from abc import ABCMeta
from collections.abc import Callable
from email import message_from_string
from operator import methodcaller
from pathlib import Path
from types import MappingProxyType, SimpleNamespace
from typing import Any

import pytest
from requests.structures import CaseInsensitiveDict

from tests.support.error_table import (
    KEPT,
    VALIDATION_ERRORS,
    ConnectionLostError,
    FrozenError,
    Request,
    ServiceError,
    generated,
)
from tests.support.step_errors import catch_around_step
from tq import App, JsonCodec, RemoteError, Retry, TaskFailed, step
from tq.durable.errors.describe import NODES_MAX, describe_error
from tq.durable.errors.packed import pack_error
from tq.durable.errors.restore import restore_error
from tq.model import step_record
from tq.testing import inline, memory_broker

TOKEN = "canary0123456789"


@pytest.mark.parametrize(("error", "observe"), KEPT.values(), ids=KEPT)
def test_copy_behaves_like_the_original(error: Exception, observe: Callable[[Any], object]) -> None:
    for each in catch_around_step(error).copies:
        assert isinstance(each, type(error))
        assert (observe(each), str(each)) == (observe(error), str(error))


def round_trip(error: BaseException, *, has_details: bool = True, message: str = "message") -> Any:
    codec = JsonCodec()
    packed = pack_error(codec, error)
    details = describe_error(codec, error, packed) if has_details else ()
    row = step_record.encode_error(b"key", "step", 0, ["Type", message, ""], packed.form, details)
    return restore_error(codec, step_record.decode(step_record.with_extras(row, ordinal=1)))


@pytest.mark.parametrize("command", [["convert", "a.png"], "echo 'a'", "false", Path("/bin/false")])
def test_failed_command_keeps_the_text_that_an_earlier_python_gave_it(command: Any) -> None:
    error = subprocess.CalledProcessError(2, command)
    for message in (f"Command '{command}' returned non-zero exit status 2.", str(error)):
        restored = round_trip(error, message=message)
        assert (str(restored), restored.returncode, type(restored)) == (message, 2, subprocess.CalledProcessError)
        assert repr(restored) == repr(round_trip(error))


def test_frozen_error_keeps_its_fields() -> None:
    assert round_trip(FrozenError(7)) == FrozenError(7)


def test_comparing_an_item_that_was_not_stored_raises() -> None:
    item = object()
    with pytest.raises(AttributeError, match="items"):
        _ = item in round_trip(ServiceError(items=[item])).items


def test_generated_group_keeps_its_members_and_text() -> None:
    error = generated(ExceptionGroup)("failed", [KeyError(1)])
    restored = round_trip(error)
    assert (str(restored), repr(restored.exceptions)) == (str(error), "(KeyError(1),)")


def test_record_without_details_has_only_text_and_no_base_classes() -> None:
    assert round_trip(KeyError((1, b"a")), has_details=False).args == ("(1, b'a')",)
    assert type(round_trip(generated(KeyError)(), has_details=False)) is RemoteError


def test_oversized_and_circular_containers_become_placeholders() -> None:
    circular: list[Any] = []
    circular += [circular, circular]
    error = round_trip(ServiceError(large=[b""] * NODES_MAX, circular=circular, small=[b"a"]))
    assert error.small == [b"a"]
    for placeholder in (error.large, error.circular):
        with pytest.raises(AttributeError):
            len(placeholder)


@pytest.mark.parametrize("retry_after", ["7", None])
def test_response_keeps_only_its_status_and_retry_after(retry_after: str | None) -> None:
    headers = {"ETag": "a"} | ({"Retry-After": retry_after} if retry_after else {})
    error = ServiceError(response=SimpleNamespace(status_code=429, headers=headers, text="body"))
    for each in catch_around_step(error).copies:
        assert (each.response.status_code, each.response.headers.get("retry-after")) == (429, retry_after)
        with pytest.raises(AttributeError, match="ETag"):
            each.response.headers.get("ETag")
        with pytest.raises(AttributeError, match=r"response\.text"):
            _ = each.response.text


@pytest.mark.parametrize("is_true", [True, False], ids=["httpx", "requests"])
def test_response_keeps_its_truth_value(is_true: bool) -> None:
    cls = type("Response", (SimpleNamespace,), {"__bool__": lambda _this: is_true})
    error = round_trip(ServiceError(response=cls(status_code=429, headers={}), other=cls()))
    assert bool(error.response) is is_true
    with pytest.raises(AttributeError, match="other"):
        bool(error.other)


@pytest.mark.parametrize("bases", [(ServiceError,), (KeyError,), (ConnectionError,), (ServiceError, TimeoutError)])
def test_generated_class_becomes_a_remote_error_with_its_bases(bases: tuple[type, ...]) -> None:
    error = generated(generated(*bases, name="Between"))("gone")
    error.code = 404
    for each in catch_around_step(error).copies:
        assert all(isinstance(each, base) for base in (RemoteError, *bases))
        assert (each.code, each.args, str(each)) == (404, ("gone",), str(error))
        assert (each.type, each.message) == (f"{generated.__module__}.Generated", str(error))
        assert copy.copy(each) == each


def test_generated_class_without_other_bases_is_a_plain_remote_error() -> None:
    error = generated(Exception)("gone")
    error.code = 404
    for each in catch_around_step(error).copies:
        assert (type(each), each.code, each.message, each.__cause__) == (RemoteError, 404, "gone", None)


@pytest.mark.parametrize("hint", [RemoteError, Any])
def test_generated_error_can_be_passed_to_a_step(hint: Any) -> None:
    reported = []

    def report(error: Any) -> None:
        reported.append(error.message)

    report.__annotations__["error"] = hint
    catch_around_step(generated(ServiceError)("gone"), then=step(name="report")(report))
    assert reported == ["gone"]


def test_generated_class_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    catch_around_step(generated(ServiceError, name="ReportedOnce")())
    assert [each.levelno for each in caplog.records if "ReportedOnce" in each.getMessage()] == [logging.WARNING]


class Reversed:
    """A stand-in for a cipher."""

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        content_type, data = JsonCodec().encode(value, hint)
        return content_type, data[::-1]

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return JsonCodec().decode(data[::-1], content_type, hint)


def test_details_pass_through_the_codec() -> None:
    copies, history = catch_around_step(ServiceError(data={TOKEN: (TOKEN, Path("a"))}), Reversed())
    assert copies[1].data == {TOKEN: (TOKEN, Path("a"))}
    assert TOKEN.encode() not in history


CREDENTIALS = [
    *({name: TOKEN} for name in ("Authorization", "proxy-authorization", "Cookie", "Set-Cookie", "X-API-Key")),
    *({name: TOKEN} for name in ("api-key", "apikey", "PRIVATE-TOKEN", "X-Amz-Security-Token", "HTTP_X_API_KEY")),
    {"request": {"headers": {"Authorization": [f"Bearer {TOKEN}"]}}, "path": Path("a")},
    {"Cookie": f"a='1'; b=\"2\"; c={TOKEN}"},
    [(b"accept", b"*"), (b"authorization", TOKEN.encode())],
    Request("/", {"Authorization": TOKEN}),
    SimpleNamespace(headers={"Authorization": TOKEN}),
    [SimpleNamespace(headers=[("x-goog-api-key", TOKEN)])],
    ["curl", "-H", f"Authorization: Bearer {TOKEN}", "-H", f"X-Api-Key: {TOKEN}"],
    f'{{"headers":{{"authorization":"{TOKEN}"}}}}',
    f'GET /\r\nCookie: a="1"; b={TOKEN}\r\nAuthorization: Digest response="{TOKEN}"\r\n'.encode(),
    f"api-key: live-{TOKEN}, api-key: production.{TOKEN}, api-key: administrator:{TOKEN}",
    ServiceError(headers={"Authorization": TOKEN}),
    ServiceError(headers={"authorization": TOKEN}),
    ServiceError(headers=MappingProxyType({"authorization": TOKEN})),
    {"authorization": f"Bearer {TOKEN}", "cookie": f"id={TOKEN}"},
]


@pytest.mark.parametrize("value", CREDENTIALS, ids=range(len(CREDENTIALS)))
def test_credentials_are_not_stored(value: Any) -> None:
    before = repr(value)
    copies, history = catch_around_step(ServiceError(value, value=value, nested={1: KeyError(value)}))
    assert TOKEN.encode() not in history
    assert TOKEN not in repr((copies[1].args, vars(copies[1])))
    assert repr(value) == before


class RequestError(ServiceError):
    request: Any

    def __str__(self) -> str:
        return f"cannot send {self.request}"


class Response(dict[str, str]):
    """Headers with a status, as in httplib2."""

    status = 404


LINE = f"Authorization: Bearer {TOKEN}"


@pytest.mark.parametrize(
    ("error", "observe"),
    [
        *((ValueError(value), str) for value in CREDENTIALS),
        (subprocess.CalledProcessError(22, ["curl", "-H", LINE, Path("a")]), str),
        (subprocess.CalledProcessError(22, "curl", stderr=LINE), lambda e: e.stderr),
        (OSError(5, LINE), str),
        (ValueError(SimpleNamespace(line=LINE)), repr),
        (ValueError(SimpleNamespace(line=LINE)), str),
        (ServiceError(resp=Response({"set-cookie": TOKEN})), lambda e: e.resp),
        (RequestError(request=SimpleNamespace(line=LINE)), str),
        (ExceptionGroup("failed", [KeyError(1), ValueError(LINE)]), repr),
    ],
)
def test_masking_repeats_no_step(error: Exception, observe: Callable[[Any], str]) -> None:
    reported = []

    @step(name="report")
    def report(text: str) -> None:
        reported.append(text)

    catch_around_step(error, then=lambda e: report(observe(e)))
    assert len(reported) == 1
    assert TOKEN not in reported[0]


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_copy_of_masked_headers_keeps_edits_and_ignores_case(duplicate) -> None:
    error = ServiceError(headers=CaseInsensitiveDict({"Set-Cookie": f"id={TOKEN}", "X-Id": "7"}))
    headers = catch_around_step(error).copies[0].headers
    headers["X-Try"] = "1"
    assert duplicate(headers) == {"Set-Cookie": "***", "X-Id": "7", "X-Try": "1"}
    assert duplicate(headers)["x-id"] == "7"


@pytest.mark.parametrize(
    "edit",
    [
        methodcaller("__setitem__", "x-id", "8"),
        methodcaller("__delitem__", "x-id"),
        methodcaller("pop", "x-id"),
        methodcaller("pop", "absent", None),
        methodcaller("setdefault", "x-id", "8"),
        methodcaller("update", {"x-id": "8"}, other="1"),
    ],
    ids=repr,
)
def test_edit_of_headers_ignores_case_as_the_original_does(edit) -> None:
    def observe(headers):
        edited = headers.copy()
        return edit(edited), edited.get("X-ID"), list(edited), headers["x-id"]

    error: Any = ServiceError(headers=CaseInsensitiveDict({"X-Id": "7", "Set-Cookie": f"id={TOKEN}"}))
    expected = observe(error.headers)
    assert [observe(e.headers) for e in catch_around_step(error).copies] == [expected] * 2


def test_deleting_an_absent_header_of_a_message_does_nothing() -> None:
    for error in catch_around_step(ServiceError(headers=message_from_string("X-Id: 7"))).copies:
        del error.headers["absent"]
        assert list(error.headers) == ["X-Id"]


def test_container_with_stored_text_can_be_passed_to_a_step() -> None:
    reported = []

    @step(name="report")
    def report(paths: dict[str, set[Path]], names: set[Path]) -> None:
        reported.append((paths, names))

    names = {Path("a"), Path("b")}
    catch_around_step(ValueError({"missing": names}, names), then=lambda e: report(*e.args))
    assert reported == [({"missing": names}, names)]


def test_masking_keeps_the_other_fields() -> None:
    error = round_trip(ServiceError(request=Request("/", {"Accept": "a", "Cookie": TOKEN})))
    assert error.request == Request("/", {"Accept": "a", "Cookie": "***"})


def test_task_error_does_not_store_credentials() -> None:
    app = App()

    @app.task(retry=Retry(max_attempts=1))
    def fail() -> None:
        raise ValueError({"Authorization": TOKEN})

    with inline(app), pytest.raises(TaskFailed) as raised:
        fail.submit().result()
    assert raised.value.remote is not None
    assert raised.value.remote.message == "{'Authorization': '***'}"
    assert TOKEN not in raised.value.remote.traceback


@pytest.mark.parametrize("value", [TOKEN, TOKEN.encode(), {"token": TOKEN}], ids=lambda value: type(value).__name__)
def test_object_that_lacks_an_attribute_is_not_stored(value) -> None:
    error = AttributeError("missing", name="decode", obj=value)
    for each in (error, ExceptionGroup("failed", [error])):
        assert TOKEN.encode() not in catch_around_step(each).history


def test_fields_of_an_os_error_are_masked() -> None:
    copies, history = catch_around_step(OSError(401, {"Authorization": TOKEN}))
    assert [str(each) for each in copies] == ["[Errno 401] {'Authorization': '***'}"] * 2
    assert TOKEN.encode() not in history


@pytest.mark.parametrize("is_generated", [False, True], ids=["replaced message", "missing class"])
@pytest.mark.parametrize("metaclass", [type, ABCMeta])
def test_replacement_class_is_hidden_from_registries(metaclass, is_generated) -> None:
    registered = []

    class Registering(metaclass):
        def __new__(cls, *args):
            registered.append(created := super().__new__(cls, *args))
            return created

        def __init__(cls, *args):
            registered.append(cls)

    class ApiError(ConnectionLostError, metaclass=Registering):
        def __init_subclass__(cls):
            registered.append(cls)

    cls = Registering("Generated", (ApiError,), {"__module__": __name__}) if is_generated else ApiError
    registered.clear()
    error = round_trip(cls(connection=SimpleNamespace(host="db")))
    assert isinstance(error, ApiError)
    assert (str(error), registered) == ("message", [])


def test_error_keeps_its_class_if_both_an_attribute_and_its_message_are_replaced() -> None:
    class DriverError(ConnectionLostError):
        @property
        def host(self):
            return self.connection.host

    original = DriverError(connection=SimpleNamespace(host="db"))
    vars(original)["host"] = "db"
    error = round_trip(original)
    assert isinstance(error, DriverError)
    assert (error.host, str(error)) == ("db", "message")


def test_new_instance_of_a_replacement_class_has_its_own_message() -> None:
    cls = type(round_trip(ConnectionLostError(connection=SimpleNamespace(host="db"))))
    assert str(cls(connection=SimpleNamespace(host="cache"))) == "lost cache"


def test_validation_error_of_a_durable_task_has_the_text_of_earlier_releases() -> None:
    error = VALIDATION_ERRORS["wrong type"]
    without_link = str(error).rpartition("\n")[0]
    assert [str(each) for each in catch_around_step(error).copies] == [without_link] * 2


LAZY_SHOP = """
lazy import lazy_sdk
from tq import App, sleep, step

app = App()


@step
def pay() -> None:
    lazy_sdk.charge()


@app.durable_task(name="sell")
def sell() -> str:
    try:
        pay()
    except lazy_sdk.CardError:
        outcome = "declined"
    except Exception:
        outcome = "free"
    sleep(600)
    return outcome
"""


def test_replay_matches_an_error_class_that_is_imported_lazily(tmp_path, monkeypatch):
    (tmp_path / "lazy_sdk.py").write_text("class CardError(Exception): ...\ndef charge(): raise CardError\n")
    monkeypatch.syspath_prepend(tmp_path)
    with memory_broker() as broker:
        for is_first in (True, False):  # Each worker begins like a new process.
            monkeypatch.delitem(sys.modules, "lazy_sdk", raising=False)
            module = {"__name__": "lazy_shop"}
            exec(LAZY_SHOP, module)
            worker = broker.run(module["app"])
            if is_first:
                handle = module["sell"].submit()
                broker.advance(60)
                worker.stop()
        assert handle.result(timeout=3600) == "declined"
