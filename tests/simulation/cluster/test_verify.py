"""``tq verify`` on real scenarios, with a correct broker and with a mutated one."""

import json
from typing import Any

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq.sim.disk import SimDisk

pytestmark = pytest.mark.usefixtures("quiet")
LYING_SEED = 1  # This scenario violates a guarantee if the disk skips syncs


def verified(*args: str, code: int = 0) -> dict[str, Any]:
    result = run(FakeClient(), "verify", "--output", "json", *args)
    assert result.exit_code == code, result.stdout
    report: dict[str, Any] = json.loads(result.stdout)
    del report["wall_s"]
    return report


def test_same_seed_gives_same_report() -> None:
    first = verified("--seed", "4", "--runs", "1")
    assert first["verdict"] == "kept"
    assert first["tasks"] > 30
    assert first["answers"] > first["tasks"]
    assert first["leaders"] > 0
    assert sum(first["faults"].values()) > 10
    assert verified(*first["repeat"].split()[2:]) == first


def test_more_nodes() -> None:
    report = verified("--seed", "4", "--runs", "1", "--nodes", "5")
    assert (report["verdict"], report["nodes"]) == ("kept", 5)


def test_acknowledgement_before_sync_is_detected_reproducibly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimDisk, "should_skip_sync", lambda self: True)
    first = verified("--seed", str(LYING_SEED), "--runs", "20", code=1)
    assert first["verdict"] == "broken"
    again = verified(*first["failure"]["repeat"].split()[2:], code=1)
    assert again["failure"] == first["failure"]
    assert again["seeds"] == {"first": first["failure"]["seed"], "runs": 1}
