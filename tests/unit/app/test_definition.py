"""The path from arguments to a payload, through the function, and back to a result."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from decimal import Decimal
from typing import Any

import pytest
import trio

from tests.unit.app.shapes import Item
from tq import resource
from tq.app.invoke import make_handler
from tq.attempt.outcomes import Result
from tq.calls.definition import BadArguments, BadResult, Definition
from tq.errors import ConfigError, InvalidRequest
from tq.serialization.codecs import JsonCodec
from tq.verdicts import Fatal
from tq.worker.context import Context

CONTEXT = Context(b"i" * 16, "f", "q", 1, 0, 5, None, {})


def define(function: Any, codec: Any = None) -> Definition:
    return Definition("f", function, codec or JsonCodec())


def run(definition: Definition, *args: Any, **kwargs: Any) -> Any:
    """Encode a call, run the handler, and return the decoded result."""
    payload = definition.encode_call(args, kwargs)[1]
    handler = make_handler(definition)
    result = trio.run(handler, payload, CONTEXT) if definition.is_async else handler(payload, CONTEXT)
    content_type, data = ("", b"") if result is None else result
    return definition.decode_result(data, content_type)


def total(items: list[Item], factor: int = 1) -> dict[str, float]:
    return {item.name: float(item.price) * factor for item in items}


async def twice(a: int, /, *b: int) -> tuple[int, ...]:
    return (a, *b) * 2


def echo(data: bytes) -> bytes:
    return data


def default(data: bytes = b"none") -> bytes:
    return data


def anything(value):  # type: ignore[no-untyped-def]
    return value


def maybe(value: int | None) -> int | None:
    return value


def test_call_round_trip() -> None:
    assert run(define(total), [Item("a", Decimal(2))], factor=3) == {"a": 6.0}
    assert run(define(twice), 1, 2) == (1, 2, 1, 2)
    assert run(define(echo), b"\x00\xff") == b"\x00\xff"
    assert run(define(default)) == b"none"
    assert run(define(default), b"") == b""


def test_foreign_content_type_is_reported() -> None:
    """The codec was changed while tasks were queued."""
    context = Context(b"i" * 16, "f", "q", 1, 0, 5, None, {}, content_type="application/msgpack")
    with pytest.raises(BadArguments, match=r"the payload .*application/msgpack.*application/json"):
        make_handler(define(total))(b"\x80", context)


def test_iterables_are_sent_as_lists() -> None:
    """Type checkers accept all of these values for the declared type."""

    def doubled(numbers: Iterable[int]) -> Iterable[int]:
        return (2 * number for number in numbers)

    def counted(numbers: Sequence[int], names: Collection[str] | None = None) -> Sequence[int] | None:
        assert names is not None
        return range(len(numbers) + len(names))

    assert run(define(doubled), range(3)) == run(define(doubled), [0, 1, 2]) == [0, 2, 4]
    assert run(define(counted), range(2), {"a": "b"}.values()) == [0, 1, 2]
    for value in ("abc", {"a": 1}, {1}, (number for number in range(3))):
        with pytest.raises(InvalidRequest, match="argument 'numbers': must be Iterable"):
            run(define(doubled), value)


def test_error_in_a_returned_generator_fails_the_attempt() -> None:
    def fails() -> Iterable[int]:
        return (1 // number for number in (1, 0))

    with pytest.raises(ZeroDivisionError):  # BadResult would prevent a retry.
        run(define(fails))


def test_async_callable_object_is_supported() -> None:
    class Doubles:
        async def __call__(self, a: int) -> int:
            return 2 * a

    assert run(define(Doubles()), 4) == 8


@pytest.mark.filterwarnings("error")
def test_sync_decorator_around_an_async_function_is_reported() -> None:
    with pytest.raises(BadResult, match=r"returned a coroutine.*decorator"):
        run(define(lambda: twice(1)))


@pytest.mark.parametrize(
    "value", [None, 0, "", [], {"a": [None]}, b"\x00", b"", Counter("aab"), {"a": defaultdict(list, b=[1])}]
)
def test_function_without_type_hints(value: Any) -> None:
    if isinstance(value, bytes):
        handler = make_handler(define(lambda: value))
        assert handler(b"", CONTEXT) == Result("application/octet-stream", value)
        return
    assert run(define(anything), value) == value


def test_none_is_distinguished_from_no_result() -> None:
    assert make_handler(define(anything))(b'{"value":null}', CONTEXT) is None  # The result is empty.
    assert make_handler(define(maybe))(b'{"value":null}', CONTEXT) == Result("application/json", b"null")
    assert run(define(maybe), None) is None


@pytest.mark.parametrize(
    ("payload", "expected_text"),
    [
        (
            b'{"items":[],"cc":1}',
            "f() has no argument 'cc' (its parameters: items, factor): the task was submitted by another version",
        ),
        (b"{}", "f() is missing argument 'items': the task was submitted by another version of the code"),
        (b'{"items":[{"name":"a"}]}', "argument 'items'[0].price: the required field 'price' is missing"),
        (b"[]", "the payload must be a JSON object"),
    ],
)
def test_mismatched_payload_is_fatal(payload: bytes, expected_text: str) -> None:
    with pytest.raises(BadArguments) as caught:
        make_handler(define(total))(payload, CONTEXT)
    assert expected_text in str(caught.value)
    assert isinstance(caught.value, Fatal)


def test_unserializable_result_is_fatal() -> None:
    def wrong() -> int:
        return {1}  # type: ignore[return-value]

    def forgot() -> int:
        """Has no return statement."""

    with pytest.raises(BadResult, match=r"f\(\) .*result: must be int, not a set"):
        make_handler(define(wrong))(b"", CONTEXT)
    with pytest.raises(BadResult, match=r"result: must be int, not a NoneType"):
        make_handler(define(forgot))(b"", CONTEXT)


def test_errors_of_the_function_propagate() -> None:
    def fails() -> None:
        raise InvalidRequest("of the user's own client")

    with pytest.raises(InvalidRequest, match="own client"):
        make_handler(define(fails))(b"", CONTEXT)


def test_resources_are_supplied_by_the_worker() -> None:
    def send(to: str, db: Any = resource("pool"), log: Any = resource()) -> str:
        return f"{to} {db} {log}"

    definition = define(send)
    assert definition.resources == {"db": "pool", "log": "log"}
    assert definition.hints.keys() == {"to"}
    assert make_handler(definition)(b'{"to":"a"}', CONTEXT, db=1, log=2) == Result("application/json", b'"a 1 2"')
    with pytest.raises(BadArguments, match="has no argument 'db'"):
        make_handler(definition)(b'{"to":"a","db":1}', CONTEXT)


def test_check_rejects_unserializable_types() -> None:
    def wrong(a: type) -> None: ...

    def by_default(a: type = int) -> None: ...

    def returns() -> type:
        return int

    define(total).check()
    define(by_default).check()
    with pytest.raises(ConfigError, match="task f: argument 'a': the type type cannot be serialized"):
        define(wrong).check()
    with pytest.raises(ConfigError, match="task f: the result: the type type"):
        define(returns).check()


class ReprCodec:
    """A custom codec that ignores type hints."""

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return "text/words", repr(value).encode()

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        assert content_type in ("", "text/words")
        return {"a": data.decode()} if isinstance(hint, dict) else data.decode()


def test_custom_codec() -> None:
    def task(a: type) -> type:
        return a

    definition = define(task, ReprCodec())
    definition.check()
    assert definition.encode_call((int,), {}) == ("text/words", b"{'a': <class 'int'>}")
    assert run(definition, int) == repr("{'a': <class 'int'>}")


@pytest.mark.parametrize(
    "wait", [lambda: asyncio.sleep(0), lambda: asyncio.sleep(1)], ids=["yields", "asks for its loop"]
)
def test_asyncio_code_on_trio_gets_a_hint(wait: Any) -> None:
    async def task() -> None:
        await wait()

    with pytest.raises((RuntimeError, TypeError)) as caught:
        trio.run(make_handler(define(task)), b"", CONTEXT)
    assert 'runtime="asyncio"' in str(caught.value)
