"""Tasks whose named limits have the same encoding stay independent."""

from tq.model.named_limits import LimitUse
from tq.statemachine.tasks.task import NamedLimits


def test_changing_decoded_limits_affects_no_other_task() -> None:
    original = NamedLimits(own=(LimitUse("api"),), paid=["api"])
    changed = NamedLimits.unpack(original.pack())
    changed.paid += ["budget"]
    changed.lane = 7
    assert NamedLimits.unpack(original.pack()) == original
    assert NamedLimits.unpack(changed.pack()) == changed
