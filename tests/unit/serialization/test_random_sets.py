"""Compared payloads sort exactly those sets of a model whose order depends on the hash seed."""

import json
from datetime import UTC, date, datetime, time
from ipaddress import IPv4Address, IPv6Address

import pydantic
import pytest

from tq import JsonCodec
from tq.serialization.set_order import SetOrder, ordering_sets

NUMBERS = range(1, 21)


def encode_set(item_type, items):
    model = pydantic.create_model("Rule", items=(set[item_type], ...))
    value = model(items=items)
    with ordering_sets(SetOrder.SEEDED_SORTED):
        _content_type, data = JsonCodec().encode(value, model)
    return json.loads(data)["items"], json.loads(value.model_dump_json())["items"]


@pytest.mark.parametrize(
    ("item_type", "make"),
    [
        (str, "{:02}".format),
        (date, date.fromordinal),
        (time, time),
        (datetime, datetime.fromordinal),
        (IPv4Address, lambda number: IPv4Address(100 + number)),
        (IPv6Address, lambda number: IPv6Address(f"::{100 + number}%eth0")),
        (tuple[time, int], lambda number: (time(number), 1)),
    ],
)
def test_random_order_is_replaced(item_type, make):
    sent, _unsorted = encode_set(item_type, set(map(make, NUMBERS)))
    assert sent == sorted(sent)


@pytest.mark.parametrize(
    ("item_type", "make"),
    [
        (int, lambda number: number * 37),
        (IPv6Address, lambda number: IPv6Address(0x100 + number)),
        (datetime, lambda number: datetime(2026, 1, number, tzinfo=UTC)),
    ],
)
def test_stable_order_is_kept_for_older_releases(item_type, make):
    sent, unsorted = encode_set(item_type, set(map(make, NUMBERS)))
    assert sent == unsorted != sorted(sent)
