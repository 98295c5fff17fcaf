"""The torture test's checks on documents accept a correct ledger, and report each kind of violation."""

from types import SimpleNamespace

import attrs
import pytest

from tests.tools.torture.document_checks import End, check, check_slots, without_hook
from tq.limits import FENCE_ORDINALS

FIRST, SECOND = 10 * FENCE_ORDINALS, 20 * FENCE_ORDINALS


def lines_of(document, tenant="ana"):
    runs = [("parse", FIRST), ("store", SECOND)]
    steps = [{"what": what, "step": name, "fence": fence} for name, fence in runs for what in ("entered", "left")]
    lines = [{"what": "submitted", "tenant": tenant}, *steps, {"what": "finished", "state": "completed"}]
    return [{**line, "document": document} for line in lines]


def end_of(document):
    return End("completed", [FIRST, f"vector of {document}", SECOND], {"opened": (11, True), "writer": (21, SECOND)})


def rules(lines, ends):
    return {violation.rule for violation in check(lines, ends)}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, set()),
        ({"result": [FIRST, "vector of b good", SECOND]}, {"batch"}),
        ({"result": [FIRST, None, SECOND]}, {"batch"}),
        ({"state": "dead", "result": None}, {"batch", "hook"}),
        ({"values": {"opened": (21, True), "writer": (21, SECOND)}}, {"value"}),
        ({"values": {"opened": (11, True), "writer": (22, FIRST)}}, {"value"}),
    ],
)
def test_wrong_ends_are_reported(changes, expected):
    assert rules(lines_of("a good"), {"a good": attrs.evolve(end_of("a good"), **changes)}) == expected


def test_a_lost_hook_is_reported():
    lines = lines_of("a good")[:-1]
    assert (without_hook(lines), rules(lines, {"a good": end_of("a good")})) == ({"a good"}, {"hook"})


@pytest.mark.parametrize(
    ("tenant", "overlap_at", "expected"),
    [("ben", 2, {"exceeded"}), ("ana", 4, {"exceeded"}), ("ben", 4, set()), ("ana", 5, set())],
)
def test_steps_may_overlap_only_within_their_limits(tenant, overlap_at, expected):
    first = lines_of("a good")
    lines = [*first[:overlap_at], *lines_of("b good", tenant), *first[overlap_at:]]
    assert rules(lines, {document: end_of(document) for document in ("a good", "b good")}) == expected


def test_a_lost_slot_is_reported():
    limits = [SimpleNamespace(name=name, running=running, waiting=0) for name, running in (("free", 0), ("held", 1))]
    assert [violation.id for violation in check_slots(SimpleNamespace(limits=lambda: limits))] == ["held"]
