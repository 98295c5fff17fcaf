"""Every mutation still applies to the source. ``make mutants`` shows which tests catch them.

Mutations match source text, so this runs only with ``TQ_LONG=1`` and does not block ordinary changes.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.tools.mutants import cluster, durable_state, raft, steps
from tests.tools.mutants.plant import plant
from tests.tools.mutants.suites import sources
from tests.tools.torture import mutants as torture

Changes = tuple[tuple[str, str, str], ...]
SUITES: dict[str, list[tuple[str, Changes]]] = {
    "raft": [(one.name, one.changes) for one in raft.MUTANTS],
    "cluster": [(one.name, one.changes) for one in cluster.MUTANTS],
    "steps": [(one.name, one.changes) for one in steps.MUTANTS],
    "durable_state": [(one.name, one.changes) for one in durable_state.MUTANTS],
    "torture": [(one.name, one.edits) for one in torture.MUTANTS],
}


@pytest.fixture(scope="module")
def copy() -> Iterator[Path]:
    with sources() as copy:
        yield copy


@pytest.mark.skipif(not os.environ.get("TQ_LONG"), reason="for the long run")
@pytest.mark.parametrize("suite", SUITES)
def test_every_mutation_applies(copy: Path, suite: str) -> None:
    for name, changes in SUITES[suite]:
        for file, text in plant(copy, name, changes).items():
            file.write_text(text)
