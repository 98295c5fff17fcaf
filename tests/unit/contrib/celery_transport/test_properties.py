import pytest
from kombu.exceptions import EncodeError

from tq.contrib.celery_transport.channel import check_properties

CYCLE = []
CYCLE.append(CYCLE)


@pytest.mark.parametrize("value", [object(), {1}, {(1, 2): 3}, CYCLE, {"__type__": "unknown", "__value__": 1}])
def test_option_without_a_json_form_is_rejected(value):
    properties = {"priority": 1, "user": {"name": "ana"}}
    check_properties({"headers": {"task": "send"}, "properties": properties})
    with pytest.raises(EncodeError, match="odd"):
        check_properties({"headers": {"task": "send"}, "properties": {**properties, "odd": value}})
