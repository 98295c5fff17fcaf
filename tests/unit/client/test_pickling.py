"""Records and errors can be pickled and copied, as process pools and test runners need. Connections cannot."""

import copy
import pickle
from collections.abc import Callable
from typing import Any

import pytest

from tests.unit.client.fake_broker import FakeBroker
from tests.unit.client.responses import answer
from tq import Client, Retry, TaskSpec, Unique
from tq.client import models
from tq.client.specs import SpecTemplate
from tq.errors import ERRORS, BatchRefused, TqError, from_wire

CARRY: list[Callable[[Any], Any]] = [lambda value: pickle.loads(pickle.dumps(value)), copy.copy, copy.deepcopy]
ID = b"x" * 16
FUTURE = from_wire(["FROM_THE_FUTURE", "m", True, 5, None, "caller", {}])


@pytest.mark.parametrize("carry", CARRY)
@pytest.mark.parametrize("cls", [TqError, *ERRORS.values()])
def test_errors_keep_their_attributes(cls: type[TqError], carry: Callable[[Any], Any]) -> None:
    error = cls("why", retry_after=2.5, leader="a:1", detail={"field": ["x"]})
    if isinstance(error, BatchRefused):
        error.items = [models.Submitted(ID, "conflict", "dead")]
    error.add_note("and a note")
    carried = carry(error)
    assert type(carried) is cls
    assert (str(carried), carried.args, vars(carried)) == (str(error), error.args, vars(error))


@pytest.mark.parametrize("carry", CARRY)
def test_unknown_error_keeps_its_attributes(carry: Callable[[Any], Any]) -> None:
    assert vars(carry(FUTURE)) == vars(FUTURE)


VALUES = [
    TaskSpec("echo", b"x", headers={"a": "b"}, tags=["t"], retry=Retry(2), unique=Unique("k")),
    SpecTemplate(TaskSpec("echo")).spec(b"1"),
    models.Submitted(ID),
    models.Changed("i", "dead"),
    models.Job("i", "retry", 1, 2, True),
    models.TaskInfo("i", "t", "q", "dead", 1),
    models.Page([], b"c"),
    models.Explanation("why", {}),
    models.TaskEvent(1, 2, "created", "i", 1.0, "q", "t", 3),
    models.QueueInfo("q"),
    models.Beat((), (("i", 1),), False),
    models.CancelRequest("i", 1, 2.0),
]


@pytest.mark.parametrize("carry", CARRY)
@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_records_stay_equal(value: object, carry: Callable[[Any], Any]) -> None:
    assert carry(value) == value


@pytest.mark.parametrize("carry", CARRY)
def test_objects_with_a_connection_explain_why_they_cannot_be_pickled(carry: Callable[[Any], Any]) -> None:
    with FakeBroker(answer) as broker, Client(broker.address) as client, client.events() as events:
        for bound in (client, client.register_worker(["echo"]), events):
            with pytest.raises(TypeError, match=rf"{type(bound).__name__} cannot be pickled.*addresses"):
                carry(bound)
