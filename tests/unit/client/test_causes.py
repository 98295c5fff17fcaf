"""Following an explanation to its causes, when the requests for them fail."""

import pytest

from tq.client.causes import find_causes
from tq.client.models import Explanation
from tq.errors import BrokerUnavailable, NotFound


def waiting(id, needed):
    return Explanation("waiting", {"id": id, "state": "waiting", "waits_for": [[needed, "waiting"]]})


@pytest.mark.parametrize("error", [BrokerUnavailable, NotFound])
def test_failed_request_keeps_the_causes_that_were_found(error):
    def explain(id):
        yield from ()
        if id == "c":
            raise error("failed")
        return waiting(id, "c")

    with pytest.raises(StopIteration) as end:
        next(find_causes(explain, waiting("a", "b")))
    assert end.value.value == [waiting("b", "c")]
