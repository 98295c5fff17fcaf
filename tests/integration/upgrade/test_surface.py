"""Programs and scripts written for the previous release, and configuration files of every release, still work.

Every Python signature, command option, setting, HTTP route and field, gRPC descriptor, protocol message and metric must
be unchanged or extended, and everything new must be optional. The changelog announces the exceptions.
"""

import json
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.released import ROOT
from tq import Client
from tq.devserver.ports import find_free_ports
from tq.devserver.processes import Sandbox

Surface = dict[str, list[str]]
HARMLESS_CHANGES = {"[storage]": {"checkpoint_ms defaults to 100"}}  # The interval affects only speed.
REMOVED = {
    "tq.App()": {"edition", "publish_options"},
    "tq.JsonCodec": {"store_defaults", "tag_unions"},
    "tq.JsonCodec()": {"store_defaults", "tag_unions"},
    "tq.Context": {"memory", "submitted"},
    "tq.worker.context.Context": {"memory", "submitted"},
}
"""The names that this release removes, by location. Their members need no entry."""
CHANGED_DEFAULTS: dict[str, set[str]] = {}
"""The defaults that this release changes. The changelog has an entry for each."""


def surface(code: Path | None, *options: str) -> tuple[Surface, Surface]:
    script = Path(__file__).with_name("surface.py")
    process = subprocess.run(
        [sys.executable, "-P", str(script), *options],
        env={} if code is None else {"PYTHONPATH": str(code)},
        capture_output=True,
        check=False,
        timeout=240,  # It compiles a whole release, and imports every integration.
    )
    assert process.returncode == 0, process.stderr.decode()
    offered, required = json.loads(process.stdout)
    return offered, required


@pytest.fixture(scope="module")
def current_surface() -> tuple[Surface, Surface]:
    return surface(None)


def find_missing(old: Surface, current: Surface, allowed: dict[str, set[str]]) -> dict[str, set[str]]:
    inside_removed = tuple(
        f"{location}.{name}{end}" for location, names in allowed.items() for name in names for end in ".("
    )
    missing = {
        location: set(facts).difference(current.get(location, ()), allowed.get(location, ()))
        for location, facts in old.items()
        if not f"{location}.".startswith(inside_removed)
    }
    return {location: facts for location, facts in missing.items() if facts}


def test_public_interface_is_backward_compatible(previous: Old, current_surface: tuple[Surface, Surface]) -> None:
    offered, required = surface(previous.code)
    assert find_missing(offered, current_surface[0], REMOVED | CHANGED_DEFAULTS) == {}
    existing = {location: names for location, names in current_surface[1].items() if location in offered}
    assert find_missing(existing, required, {}) == {}, "these are newly required"


def test_settings_of_every_release_are_accepted(old: Old, current_surface: tuple[Surface, Surface]) -> None:
    offered, _required = surface(old.code, "--settings")
    assert "[node]" in offered
    assert find_missing(offered, current_surface[0], HARMLESS_CHANGES) == {}


def scrape_metrics(code: Path) -> set[str]:
    """Return the name, type and label names of each metric, after a real broker and worker have run a task."""
    with Sandbox() as sandbox:
        broker = sandbox.broker()
        broker.environ["PYTHONPATH"] = str(code)
        broker.start_ready()
        (port,) = find_free_ports(1)
        worker = sandbox.worker(broker, "work", "--metrics", f"127.0.0.1:{port}", path=[code, Path(__file__).parent])
        worker.start()
        with Client(broker.address) as client:
            task = client.submit("work.add", b'{"a": 1, "b": 2}', content_type="application/json")
            assert client.wait(task.id, 60).state == "completed"
        pages = [broker.http("/metrics")[1]]
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as response:
            pages.append(response.read().decode())
    families = [family for page in pages for family in text_string_to_metric_families(page)]
    return {f"{family.type} {family.name}" for family in families} | {
        f"{sample.name} has the label {label}"
        for family in families
        if family.name.startswith("tq_")
        for sample in family.samples
        for label in sample.labels
    }


def test_metrics_keep_their_names_types_and_labels(previous: Old) -> None:
    metrics = scrape_metrics(previous.code)
    assert "gauge tq_raft_is_leader" in metrics
    assert metrics - scrape_metrics(ROOT) == set()
