"""Triples that have found a fault. Only the long run covers the others."""

import pytest

from tests.simulation.combination.case import Case

TRIPLES = [
    "submit:child outbox deploy:new-defaults",
    "submit:batch outbox pause:use-recorded",
    "submit:child outbox codec:nonce",
    "submit:batch outbox 40-days:answered",
    "submit:chain outbox 40-days:answered",
    "await:chain timeout:asyncio pause:use-recorded",
    "key:id crash pause:run-new",
    "step:compensated timeout:fail-after retry:automatic",
    "first:signal plain-task timeout:move-on-now",
]


@pytest.mark.parametrize("rows", TRIPLES)
def test_operation_behaves_as_in_its_plain_run(checker, rows):
    failures = checker.check(Case.of(rows.split()))
    assert not failures, "\n".join(map(str, failures))
