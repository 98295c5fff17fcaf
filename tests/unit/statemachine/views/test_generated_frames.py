"""An error in generated code belongs to the application's function that called it."""

import traceback
from dataclasses import field, make_dataclass

import attrs
import pytest

from tests.unit.statemachine.driver import Driver
from tq.model.enums import JOB_PURGE
from tq.statemachine import commands as c
from tq.statemachine.replay_only import GENERATED_FRAMES_FORMAT
from tq.statemachine.views.failures import error_location
from tq.statemachine.views.filters import Filter

GENERATED = '  File "<string>", line 2, in connect\n'
TRACEBACK = '  File "/srv/shop/mail.py", line 12, in send\n' + GENERATED
PLACES = [(GENERATED_FRAMES_FORMAT - 1, "<string>:connect"), (GENERATED_FRAMES_FORMAT, "shop/mail.py:send")]


def fail_task(format_):
    driver = Driver(format_=format_)
    driver.open_session()
    driver.submit(1)
    driver.fail(*driver.claim()[0], permanent=True, error=["Refused", "", TRACEBACK])
    return driver


@pytest.mark.parametrize(
    "cls",
    [
        make_dataclass("Order", [("id", int, field(default_factory=[].pop))]),
        attrs.make_class("Order", {"id": attrs.field(factory=[].pop)}),
    ],
)
def test_constructor_is_skipped(cls):
    with pytest.raises(IndexError) as caught:
        cls()
    assert error_location("".join(traceback.format_exception(caught.value))).endswith(":test_constructor_is_skipped")


def test_application_without_a_file_keeps_its_location():
    assert error_location(GENERATED) == "<string>:connect"


@pytest.mark.parametrize(("format_", "place"), PLACES)
def test_bulk_operation_uses_the_location_of_its_log_format(format_, place):
    driver = fail_task(format_)
    id = driver.new_operation_id()
    driver.execute(c.JobBegin(id, JOB_PURGE, Filter(place=place).to_command()))
    assert driver.execute(c.JobStep(id, 500))["done"] == 1
