"""The status types declare the same fields as the records from which brokers build them."""

import attrs
import pytest

from tq.broker.leader.proposer import ProposerStatistics
from tq.broker.replica.applier import ApplierStatistics
from tq.model.status import ApplierStats, ProposerStats, RaftStats, StoreStats
from tq.raft.node import NodeStatistics
from tq.store.store import StoreStatistics


@pytest.mark.parametrize(
    ("wire_type", "record_type"),
    [
        (RaftStats, NodeStatistics),
        (StoreStats, StoreStatistics),
        (ProposerStats, ProposerStatistics),
        (ApplierStats, ApplierStatistics),
    ],
)
def test_stats_type_has_the_fields_of_its_record(wire_type: type, record_type: type[attrs.AttrsInstance]) -> None:
    assert list(wire_type.__annotations__) == list(attrs.fields_dict(record_type))
