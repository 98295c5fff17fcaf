import pytest

from tq.contrib.celery_transport.properties import select_properties

CYCLE = []
CYCLE.append(CYCLE)


@pytest.mark.parametrize("value", [object(), {1}, {(1, 2): 3}, CYCLE, {"__type__": "unknown", "__value__": 1}])
def test_option_without_a_json_form_is_dropped_with_one_warning(value, caplog, request):
    message = {"headers": {"task": request.node.name}, "properties": {"priority": 1, "user": "ana", "odd": value}}
    for _ in range(2):
        assert select_properties(message) == {"priority": 1, "user": "ana"}
    (warning,) = caplog.messages
    assert "odd" in warning
