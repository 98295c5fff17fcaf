"""Programs, scripts and configuration files written for a release still work.

Every Python signature, command option, setting, HTTP route and field, gRPC descriptor, protocol message and metric must
be unchanged or extended, and everything new must be optional.
"""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.released import RELEASES, ROOT, Release
from tq import Client
from tq.bench.processes import Sandbox, find_free_ports

Surface = dict[str, list[str]]
NOT_CALLED_BY_PROGRAMS = {
    # tq returns these classes.
    "tq.AsyncEvents()",
    "tq.Events()",
    "tq.QueueInfo()",
    "tq.TaskInfo()",
    "tq.contrib.django.OnCommit()",
    # These were undocumented steps of the integration.
    "tq.contrib.pydantic_ai.call_tool()",
    "tq.contrib.pydantic_ai.request()",
    "tq.contrib.pydantic_ai.request_stream()",
}
HARMLESS_CHANGES = {
    "[storage]": {"checkpoint_ms defaults to 100"},  # The interval affects only speed.
    "tq submit": {"--queue defaults to 'default'"},  # The command applies this default itself, as do the next two.
    "tq keys create": {"--role defaults to 'app'"},
    "tq config init": {"--name defaults to 'tq'"},
    # The first edition supplies these defaults, which `test_editions.py` checks.
    "tq.App()": {"publish_options defaults to False", "runtime defaults to 'trio'"},
    "tq.contrib.pydantic_ai": {"call_tool", "request", "request_stream"},
}
ALWAYS_REQUIRED = {"POST /tasks/{id}/signals/~": {"id"}}  # Earlier OpenAPI documents omit this part of the path.
RELEASED_BREAKS = {
    "tq worker": {"--drain defaults to '1m'"},
    "tq.contrib.celery.CeleryTask.retry()": {
        "exc at position 1",
        "countdown at position 2",
        "eta at position 3",
        "max_retries at position 4",
    },
    "gRPC tq.v1.Tq.CompleteTask": {"returns .tq.v1.State"},
    "gRPC tq.v1.Tq.CompletePromise": {"returns .tq.v1.State"},
}
"""Later releases depend on these changes, which the release notes describe. Do not add any."""


def surface(code: Path | None) -> tuple[Surface, Surface]:
    script = Path(__file__).with_name("surface.py")
    process = subprocess.run(
        [sys.executable, "-P", str(script)],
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


def test_public_interface_is_backward_compatible(old: Old, current_surface: tuple[Surface, Surface]) -> None:
    offered, required = surface(old.code)
    removed = {
        location: missing
        for location, facts in offered.items()
        if location not in NOT_CALLED_BY_PROGRAMS
        and (
            missing := set(facts).difference(
                *(kept.get(location, ()) for kept in (current_surface[0], HARMLESS_CHANGES, RELEASED_BREAKS))
            )
        )
    }
    assert removed == {}
    newly_required = {
        location: added
        for location, names in current_surface[1].items()
        if location in offered
        and location not in NOT_CALLED_BY_PROGRAMS
        and (added := {*names} - {*required.get(location, ()), *ALWAYS_REQUIRED.get(location, ())})
    }
    assert newly_required == {}


def scrape_metrics(code: Path, release: Release) -> set[str]:
    """Return the name, type and label names of each metric, after a real broker and worker have run a task."""
    with Sandbox() as sandbox:
        broker = sandbox.broker(None if release.has_workflows else {"http": {}})  # 0.1.0 has no such section.
        broker.environ["PYTHONPATH"] = str(code)
        broker.start_ready()
        (port,) = find_free_ports(1)
        options = ["--metrics", f"127.0.0.1:{port}"] if release.has_worker_metrics else []
        worker = sandbox.worker(broker, "work", *options, path=[code, Path(__file__).parent])
        worker.start()
        with Client(broker.address) as client:
            task = client.submit("work.add", b'{"a": 1, "b": 2}', content_type="application/json")
            assert client.wait(task.id, 60).state == "completed"
        pages = [broker.http("/metrics")[1]]
        if release.has_worker_metrics:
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


@pytest.fixture(scope="module")
def current_metrics() -> set[str]:
    return scrape_metrics(ROOT, RELEASES[-1])


def test_metrics_keep_their_names_types_and_labels(old: Old, current_metrics: set[str]) -> None:
    metrics = scrape_metrics(old.code, old.release)
    assert "gauge tq_raft_is_leader" in metrics
    assert metrics - current_metrics == set()
