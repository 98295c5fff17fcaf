"""Fixed vectors for the identities that step histories and tombstones store.

Release 0.7.0 computed ``stored_keys.json``. Never change a value in it: with other keys, unfinished tasks would repeat
their steps and children after an upgrade.
"""

import dataclasses
import datetime
import decimal
import enum
import json
import uuid
import zlib
from pathlib import Path

import pydantic
import pytest

from tq import App, JsonCodec, current, group, sleep, step
from tq.calls.definition import TaskCall
from tq.durable.operations.fingerprints import Fingerprinter
from tq.durable.operations.keys import submit_key
from tq.model.task_spec import Spec
from tq.statemachine.tasks.retention import content_hash
from tq.testing import memory_broker

STORED = json.loads(Path(__file__).with_name("stored_keys.json").read_text())
TASK_ID = uuid.UUID("0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Line:
    sku: str
    count: int = 1


class Order(pydantic.BaseModel):
    number: int
    lines: list[Line] = []
    note: str | None = None
    tenant: str = pydantic.Field(default_factory=lambda: "public")


class Checksummed:
    def encode(self, value, hint):
        _, data = JsonCodec().encode(value, hint)
        return "application/x-checksummed", zlib.crc32(data).to_bytes(4) + data

    def decode(self, data, content_type, hint):
        return JsonCodec().decode(data[4:], "application/json", hint)


VALUES = {
    "sorted dict": (dict[str, int], {"a": 1, "b": 2}),
    "unsorted dict": (dict[str, int], {"b": 2, "a": 1}),
    "text": (str, 'Zoë "東京"\n'),
    "scalars": (tuple[int, float, bool, None, bytes], (2**70, 0.1, True, None, b"\x00\xff")),
    "set": (frozenset[str], frozenset("cab")),
    "standard types": (
        tuple[decimal.Decimal, uuid.UUID, Colour, datetime.datetime],
        (decimal.Decimal("1.50"), TASK_ID, Colour.RED, datetime.datetime(2026, 1, 2, 3, tzinfo=datetime.UTC)),
    ),
    "dataclass": (Line, Line("tea")),
    "model with defaults": (Order, Order(number=1)),
    "model with all fields": (Order, Order(number=1, lines=[Line("tea", 2)], note="gift", tenant="acme")),
}
SPECS = {
    "plain": Spec(TASK_ID.bytes, "mail.send", b'{"to":"ana"}'),
    "options": Spec(TASK_ID.bytes, "mail.send", b'{"to":"ana"}', "mail", priority=7, order_key="ana"),
    "promise": Spec(TASK_ID.bytes, "approved", b"", promise=True),
}


def accepting(hint):
    def function(value: hint, carrier: str = "post") -> None: ...

    return function


def record_history(hint, value):
    """Pass the value through every kind of identified call, and return each record's key and child IDs."""
    app = App()
    reserve = step(name="reserve")(accepting(hint))
    keyed = step(name="keyed", key="order-1")(accepting(hint))
    ship = app.task(name="ship")(accepting(hint))
    placed = app.signal("placed", hint)

    @app.durable_task(name="sell")
    def sell() -> None:
        reserve(value)
        reserve(value)
        keyed(value)
        sleep(1)
        ship.task(value).result()
        group([ship.task(value, "air")]).result()
        ship.submit_many([(value,)])
        placed.send(current().id, value)

    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        handle = sell.options(id=TASK_ID).submit()
        handle.result(timeout=60)
        return [" ".join([record.key, *record.tasks]) for record in broker.client.steps(handle.id).steps]


def fingerprint_payloads(hint, value):
    fingerprints = []
    for codec in (JsonCodec(), Checksummed()):
        fingerprinter = Fingerprinter()
        task = App().task(name="ship", codec=codec)(accepting(hint))
        fingerprinter.add_call(TaskCall(task.definition, (value,), {}))
        fingerprint = fingerprinter.finish(submit_key)
        fingerprints.append(f"{fingerprint.encoded.hex()} {fingerprint.values.hex()}")
    return fingerprints


@pytest.mark.parametrize("name", VALUES)
def test_step_keys_and_child_ids(name):
    assert record_history(*VALUES[name]) == STORED["histories"][name]


@pytest.mark.parametrize("name", VALUES)
def test_payload_fingerprints(name):
    assert fingerprint_payloads(*VALUES[name]) == STORED["fingerprints"][name]


@pytest.mark.parametrize("name", SPECS)
def test_content_hashes(name):
    assert content_hash(SPECS[name]).hex() == STORED["content_hashes"][name]
