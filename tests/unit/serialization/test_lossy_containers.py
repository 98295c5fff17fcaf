"""A container that holds more than its JSON form is rejected instead of truncated."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypedDict

import pytest
from django.utils.datastructures import MultiValueDict
from pydantic import BaseModel
from starlette.datastructures import FormData

from tq import App, InvalidRequest, JsonCodec, step
from tq.serialization.coercion import encode_coercing
from tq.testing import inline


class Fields(TypedDict):
    to: Any


@dataclass
class Record:
    form: Any


class Model(BaseModel):
    form: Any


class Row(list):
    def keys(self):
        return ["id"]


FORMS = {
    "Django": lambda names: MultiValueDict({"to": names}),
    "Starlette": lambda names: FormData([("to", name) for name in names]),
}
PLACES = {
    "untyped": (Any, lambda form: form),
    "dict": (dict, lambda form: form),
    "mapping": (Mapping[str, str], lambda form: form),
    "optional": (Mapping[str, Any] | None, lambda form: form),
    "typed dict": (Fields, lambda form: form),
    "in a list": (list[Any], lambda form: [form]),
    "in a dataclass": (Record, Record),
    "in a model": (Model, lambda form: Model(form=form)),
}


@pytest.mark.parametrize("build", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize(("hint", "wrap"), PLACES.values(), ids=PLACES)
def test_repeated_values_are_rejected_every_time(build, hint, wrap):
    for _ in range(2):
        with pytest.raises(InvalidRequest):
            encode_coercing(JsonCodec(), wrap(build(["ada", "bo"])), hint)


@pytest.mark.parametrize("build", FORMS.values(), ids=FORMS)
def test_single_values_are_accepted(build):
    assert encode_coercing(JsonCodec(), build(["ada"]), Mapping[str, str])[1] == b'{"to":"ada"}'


def test_row_is_rejected_unless_it_is_declared_as_a_list():
    with pytest.raises(InvalidRequest, match=r"dict\(row\)"):
        encode_coercing(JsonCodec(), [Row([1])], Any)
    assert encode_coercing(JsonCodec(), Row([1]), list[int])[1] == b"[1]"


def test_step_receives_the_form_itself():
    app, count = App(), step(name="count")(lambda form: len(form.getlist("to")))
    invite = app.durable_task(name="invite")(lambda: count(FORMS["Django"](["ada", "bo"])))
    with inline(app):
        assert invite.submit().result() == 2
