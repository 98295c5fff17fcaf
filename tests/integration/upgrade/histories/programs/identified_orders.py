"""An app that makes every kind of identified call, with three codecs. Releases from 0.4.0 on can run it.

With ``HAS_NOTE`` in the environment, it is a later version in which ``Order`` has another field with a default.
"""

import dataclasses
import os
import zlib

from ledger import record

from tq import App, JsonCodec, current, group, step


@dataclasses.dataclass
class Order:
    number: int
    effect: str
    if os.environ.get("HAS_NOTE"):
        note: str = ""


class Zipped:
    def __init__(self, nonce_bytes):
        self.json, self.nonce_bytes = JsonCodec(), nonce_bytes

    def encode(self, value, hint):
        content_type, data = self.json.encode(value, hint)
        return f"{content_type}+zlib{self.nonce_bytes}", os.urandom(self.nonce_bytes) + zlib.compress(data)

    def decode(self, data, content_type, hint):
        return self.json.decode(zlib.decompress(data[self.nonce_bytes :]), content_type.partition("+")[0], hint)


app = App()
placed = app.signal("placed", Order)
approved = app.promise("approved", bool)


def write(order: Order) -> None:
    record("orders", order.effect)


reserve = step(write)


@app.task(name="ship")
def ship(order: Order, carrier: str = "post") -> None:
    write(order)


@app.task(name="ship_zipped", codec=Zipped(0))
def ship_zipped(order: Order) -> None:
    write(order)


@app.task(name="ship_randomized", codec=Zipped(12))
def ship_randomized(order: Order) -> None: ...


@app.task(name="plain")
def plain() -> None:
    ship.submit(Order(1, "early"))
    approved.task(key="k").result()


@app.durable_task(name="randomized", codec=Zipped(12))
def randomized() -> None:
    reserve(Order(1, "step"))
    approved.task(key="k").result()


@app.durable_task(name="sell")
def sell() -> None:
    ship.task(Order(1, "child")).result()
    group([ship.task(Order(1, "member"))]).result()
    ship.submit_many([(Order(1, "batch"),), (Order(2, "batch"),)])
    placed.send(current().id, Order(1, "signal"))
    reserve(placed.receive())
    approved.task(key="k").result()


@app.durable_task(name="exact")
def exact() -> None:
    """Make calls whose record in 0.4.0 is found only by their exact bytes, which a new field changes."""
    ship.submit(Order(1, "exact"), "post")
    ship.submit(Order(1, "exact"))
    ship_zipped.task(Order(1, "exact")).result()
    approved.task(key="k").result()


def submit_keyed() -> list[str]:
    tasks = (ship, ship_zipped, ship_randomized)
    return [task.options(idempotency_key=task.name, tags=["keyed"]).submit(Order(1, "keyed")).id for task in tasks]
