"""Errors that a step can raise, with what a task reads from them. Released versions run this table too."""

import copy
import datetime
import smtplib
import subprocess
from collections import ChainMap, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from email import message_from_string
from functools import reduce
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from urllib.error import HTTPError
from zoneinfo import ZoneInfo

import pydantic
from pydantic_core import PydanticCustomError


class ServiceError(Exception):
    def __init__(self, *args: Any, **attributes: Any) -> None:
        super().__init__(*args)
        vars(self).update(attributes)


class ConnectionLostError(ServiceError):
    connection: Any

    def __str__(self) -> str:
        return f"lost {self.connection.host}"


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int


class Place(NamedTuple):
    host: str
    socket: object


@dataclass(frozen=True)
class Request:
    url: str
    headers: dict[str, str]


class Coded(str):
    code: str


def coded(text: str, code: str) -> Coded:
    string = Coded(text)
    string.code = code
    return string


def generated(*bases: type, name: str = "Generated") -> Any:
    return type(name, bases, {})


def listing_itself() -> Exception:
    error: Any = ServiceError()
    error.errors = [error]
    return ServiceError(by_field={"name": [error]})


def nested_groups(depth: int) -> Exception:
    leaf: Exception = KeyError("leaf")
    return reduce(lambda inner, _: ExceptionGroup("group", [inner]), range(depth), leaf)


@dataclass
class Reply:
    status_code: int
    headers: dict[str, str]
    body: str


class ModelReply(pydantic.BaseModel):
    status_code: int
    headers: dict[str, str]
    body: str


class Order(pydantic.BaseModel):
    quantity: int = pydantic.Field(1, gt=0)
    price: Decimal = pydantic.Field(Decimal(1), ge=Decimal("0.5"))
    code: str = ""

    @pydantic.field_validator("code")
    @classmethod
    def check_code(cls, code: str) -> str:
        raise ValueError("unknown code") if code == "a" else PydanticCustomError("own", "no {code}", {"code": code})


class SecretOrder(Order, hide_input_in_errors=True):
    pass


def raised_by(function: Callable[..., object], *args: Any, **kwargs: Any) -> Exception:
    try:
        function(*args, **kwargs)
    except Exception as error:  # noqa: BLE001  # The tests check the class.
        return error
    raise AssertionError(f"{function} raised nothing")


def in_group(response: Any) -> Exception:
    return ExceptionGroup("failed", [ServiceError(response=response)])


LOST = ConnectionLostError(connection=SimpleNamespace(host="db"))
KEPT: dict[str, tuple[Exception, Callable[[Any], object]]] = {
    "tuple": (KeyError(("a", datetime.date(2026, 1, 1))), lambda e: e.args),
    "naive datetime": (ServiceError(params=[datetime.datetime(2026, 1, 1)]), lambda e: e.params),
    "path in a list": (subprocess.CalledProcessError(1, ["convert", Path("a")]), lambda e: e.cmd),
    "collections": (ServiceError(data={1: {b"a"}, (2,): deque([frozenset({Path("a")})])}), lambda e: e.data),
    "next to an object": (ServiceError({"code": 7, "socket": object()}), lambda e: e.args[0]["code"]),
    "named tuple": (ServiceError(place=Place("db", object())), lambda e: (type(e.place), e.place.host)),
    "string with attributes": (ServiceError(detail={"a": [coded("no", "bad")]}), lambda e: e.detail["a"][0].code),
    "error that lists itself": (listing_itself(), lambda e: e.by_field["name"][0].errors == e.by_field["name"]),
    "deep groups": (nested_groups(12), repr),
    "errno": (FileNotFoundError(2, "missing", Path("a"), None, "b"), lambda e: (e.args, e.errno, e.filename2)),
    "OSError without errno": (smtplib.SMTPSenderRefused(550, b"no", "a@example.org"), lambda e: (e.args, e.errno)),
    "OSError around an error": (
        ConnectionError("upload failed", TimeoutError("slow")),
        lambda e: (e.errno, repr(e.strerror)),
    ),
    "OSError with an enum": (OSError(HTTPStatus.NOT_FOUND, "gone"), lambda e: (e.errno, e.strerror)),
    "OSError with a body": (OSError(404, {"error": ["gone"]}), lambda e: (e.errno, e.strerror)),
    "OSError with bytes": (OSError(1.5, b"no"), lambda e: (e.errno, e.strerror)),
    "OSError with an object": (OSError(5, SimpleNamespace(a=1)), lambda e: (e.errno, str(e.strerror))),
    "OSError with errno None": (OSError(None, "failed"), lambda e: (e.errno, e.strerror)),
    "OSError with strerror None": (OSError("failed", None), lambda e: (e.errno, e.strerror)),
    "OSError with an empty file name": (OSError(2, "missing", b""), lambda e: e.filename),
    "OSError with one argument": (OSError("failed"), lambda e: (e.errno, e.strerror)),
    "nested OSError": (ValueError(OSError(404, {"error": "gone"})), lambda e: e.args[0].strerror),
    "partial write": (BlockingIOError(11, "full", 3), lambda e: e.characters_written),
    "undecodable bytes": (raised_by(b"\xff".decode), lambda e: (e.object, e.start)),
    "failed import": (ImportError("missing", name="a", path="b"), lambda e: (e.name, e.path)),
    "response": (ServiceError(response=Reply(409, {"ETag": "a"}, "taken")), lambda e: e.response),
    "nested response": (in_group(Reply(409, {"ETag": "a"}, "taken")), lambda e: e.exceptions[0].response),
    "nested model response": (
        in_group(ModelReply(status_code=409, headers={}, body="taken")),
        lambda e: e.exceptions[0].response,
    ),
    "nested response with a socket": (
        in_group(Reply(409, {}, SimpleNamespace())),
        lambda e: e.exceptions[0].response.status_code,
    ),
    "field in C": (AttributeError("missing", name="colour"), lambda e: e.name),
    "syntax error": (SyntaxError("bad", ("a.py", 1, 2, "x")), lambda e: (e.lineno, e.offset)),
    "message from an object": (LOST, lambda e: {ConnectionLostError: "found"}[type(e)]),
    "nested message from an object": (ValueError(LOST), lambda e: str(e.args[0])),
    "urllib": (
        HTTPError("/", 429, "Slow", message_from_string("retry-after: 7"), None),
        lambda e: e.headers["Retry-After"],
    ),
    "prose about credentials": (ValueError("card authorization: declined. Unknown cookie: oatmeal"), lambda e: e.args),
    "word after a header's name": (
        ValueError("api-key: authentication failed. X-Auth-Token: Unavailable."),
        lambda e: e.args,
    ),
    "other keys": (
        ServiceError({"Idempotency-Key": "a", "token": "b", "authorization": {"id": "c"}}),
        lambda e: e.args,
    ),
    "data named like a header": (
        ServiceError({"authorization": "iauth_1JVXl82eZvKYlo2C", "cookie": ["Not valid."]}),
        lambda e: e.args,
    ),
    "JSON named like a header": (ServiceError('{"authorization": "declined"}'), lambda e: e.args),
    "container subclass": (ValueError(defaultdict(list, a=[Path("a")])), lambda e: copy.deepcopy(e.args)),
    "named zone": (ValueError([datetime.datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))]), lambda e: e.args),
    "order of a set": (ValueError({"missing": set(range(7, 16, 8))}), lambda e: e.args),
    "text of headers": (ServiceError(headers=ChainMap({"A": "b"})), lambda e: (e.headers["A"], repr(e.headers))),
    "header names": (ServiceError(["authorization", "cookie"]), lambda e: e.args),
}
VALIDATION_ERRORS = {
    "wrong type": raised_by(Order, quantity="many"),
    "constraints": raised_by(Order, quantity=0, price="0.1"),
    "validator": raised_by(Order, code="a"),
    "own type": raised_by(Order, code="b", quantity=None),
    "missing": raised_by(ModelReply, body="a"),
    "JSON": raised_by(Order.model_validate_json, '{"quantity": []}'),
    "invalid JSON": raised_by(Order.model_validate_json, "{"),
    "hidden input": raised_by(SecretOrder, quantity="many"),
    "date": raised_by(Order, quantity=datetime.date(2026, 1, 1)),
    "tuple": raised_by(Order, quantity=(1, 2)),
    "object": raised_by(Order, quantity=SimpleNamespace(a=1)),
    "bytes": raised_by(Order, quantity=b"\xff"),
    "long text": raised_by(pydantic.TypeAdapter(list[int]).validate_python, [(1,)] * 200),
}
