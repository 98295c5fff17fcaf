"""Tests of the errors that a durable task receives from its steps, on the first run and on replay."""

import subprocess
from collections.abc import Sequence
from typing import Any, Self

import pytest
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from tq import App, Retry, sleep, step
from tq.limits import STEP_LOG_ROW_BYTES_MAX
from tq.testing import inline


class Order(BaseModel):
    quantity: int = Field(gt=0)
    code: str = ""

    @field_validator("code")
    @classmethod
    def reject_code(cls, code: str) -> str:
        raise ValueError(f"unknown code {code}")


class Login(BaseModel):
    model_config = ConfigDict(hide_input_in_errors=True)
    pin: int


class BatchFailed(ExceptionGroup[Exception]):
    exit_code: int

    def __new__(cls, errors: Sequence[Exception], exit_code: int) -> Self:
        group = super().__new__(cls, "the batch failed", errors)
        group.exit_code = exit_code
        return group


class RejectedError(Exception):
    def __new__(cls, *, status: int) -> Self:
        return super().__new__(cls)

    def __init__(self, *, status: int) -> None:
        self.status = status


def catch_in_task(error: Exception) -> list[Any]:
    """Raise the error in a step, and return what the task caught by its class on the first run and on a replay."""
    app, caught = App(), []

    @step(name="fail")
    def fail() -> None:
        raise error

    @app.durable_task(retry=Retry(max_attempts=1))
    def handle_error() -> None:
        try:
            fail()
        except type(error) as copy:
            caught.append(copy)
        sleep(60)

    with inline(app):
        handle_error.submit().result()
    assert len(caught) == 2
    return caught


def validation_error(model: type[BaseModel], **fields: Any) -> ValidationError:
    with pytest.raises(ValidationError) as raised:
        model(**fields)
    return raised.value


def test_validation_error_keeps_its_class_and_details() -> None:
    error = validation_error(Order, quantity=0, code="x")
    for copy in catch_in_task(error):
        assert (copy.title, copy.json(include_url=False)) == ("Order", error.json(include_url=False))


def test_validation_error_with_a_binary_input_keeps_its_locations() -> None:
    for copy in catch_in_task(validation_error(Order, quantity=b"\xff")):
        assert [problem["loc"] for problem in copy.errors()] == [("quantity",)]


def test_validation_error_does_not_store_hidden_inputs() -> None:
    for copy in catch_in_task(validation_error(Login, pin="secret")):
        assert "secret" not in f"{copy} {copy.json()}"


def test_error_with_its_own_constructor_keeps_its_class() -> None:
    for copy in catch_in_task(RejectedError(status=402)):
        assert copy.status == 402


def test_exception_group_subclass_keeps_its_members() -> None:
    for copy in catch_in_task(BatchFailed([KeyError("a")], 3)):
        assert (copy.message, copy.exit_code, repr(copy.exceptions)) == ("the batch failed", 3, "(KeyError('a'),)")


def test_error_that_refers_to_itself_keeps_its_class() -> None:
    error: Any = ValueError("outer")
    error.reason = KeyError("inner")
    error.reason.parent = error
    for copy in catch_in_task(error):
        assert (repr(copy.reason), str(copy.reason.parent)) == ("KeyError('inner')", "outer")


def test_oversized_error_keeps_its_small_attributes() -> None:
    output = "x" * (STEP_LOG_ROW_BYTES_MAX // 2)
    for copy in catch_in_task(subprocess.CalledProcessError(2, ["make"], output=output, stderr=output)):
        assert (copy.returncode, copy.cmd, str(copy.output)[:3]) == (2, ["make"], "xxx")
