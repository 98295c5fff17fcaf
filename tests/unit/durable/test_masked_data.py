"""Which strings under the name of a credential header are masked in a stored error, and which are ordinary data."""

import json

import pytest

from tq.durable.errors.packed import mask_value
from tq.util.credentials import mask_headers

KEPT = [
    {"apiKey": ["This field is required."]},
    {"api-key": "Field required"},
    {"X-Api-Key": "can't be blank"},
    {"apiKey": "Required"},
    {"Authorization": "The API key has expired. Create a new one."},
    {"apiKey": ["Ensure this value has at most 40 characters."]},
    [["authorization", "declined"], ["fraud", "ok"]],
    [["fraud", "ok"], ["cookie", "accepted"]],
    [["apiKey", "This field is required."]],
]
MASKED = [
    {"apiKey": "hunter"},
    {"apiKey": ["hunter2"]},
    {"Authorization": "Bearer hunter"},
    {"Authorization": "Bot hunter2x"},
    {"Authorization": "Negotiate hunterhunterhunter"},
    {"headers": {"X-Api-Key": "the hunter is here"}},
    {"headers": [["authorization", "hunter"]]},
    [["authorization", "hunter2"]],
    [["Authorization", "hunter"]],
    [["x-api-key", "hunter"]],
    [["cookie", "id=hunter"]],
    [("authorization", b"hunter")],
]


@pytest.mark.parametrize("data", KEPT, ids=str)
def test_ordinary_data_is_kept(data):
    assert mask_value(data) == data
    assert [mask_headers(text) for text in (repr(data), json.dumps(data))] == [repr(data), json.dumps(data)]


@pytest.mark.parametrize("data", MASKED, ids=str)
def test_credential_is_masked(data):
    assert "hunter" not in repr(mask_value(data)) + mask_headers(repr(data))
