"""Programs and scripts written for the previous release, and configuration files of every release, still work.

Every Python signature, command option, setting, HTTP route and field, gRPC descriptor, protocol message and metric must
be unchanged or extended, and everything new must be optional. The changelog announces the exceptions.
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
from tests.integration.upgrade.released import ROOT
from tq import Client
from tq.bench.processes import Sandbox, find_free_ports

Surface = dict[str, list[str]]
HARMLESS_CHANGES = {"[storage]": {"checkpoint_ms defaults to 100"}}  # The interval affects only speed.
_CLIENT = "change_notes hear notes tell"
_CONTEXT = "aside gives_up has_submitted logged remembering take_submitted teller task_waits undone wait_by waits word"
_HANDLE = "aresult_here result_here"
_FOLDER = {"--folder", "--folder takes a value"}
REMOVED = {
    location: set(names.split())
    for location, names in {
        "tq": "Heard",
        "tq.App": "ask begin_anew has_stand_in teller",
        "tq.AsyncClient": _CLIENT,
        "tq.AsyncTask": "stands_as",
        "tq.BatchTask": "stands_as",
        "tq.Client": _CLIENT,
        "tq.Context": _CONTEXT,
        "tq.Group": "asubmit_as submit_as",
        "tq.GroupHandle": _HANDLE,
        "tq.Handlers": "mark_durable",
        "tq.Job": "of",
        "tq.MessageBatch": "words",
        "tq.StreamPage": "ear",
        "tq.Task": "stands_as",
        "tq.TaskHandle": _HANDLE,
        "tq.WorkflowHandle": _HANDLE,
        "tq.Workflow": "asubmit_as submit_as",
        "tq.contrib.celery": "Shaped",
        "tq.contrib.celery.Celery": "has_stand_in",
        "tq.contrib.django.TqBackend": "save_metadata",
        "tq.testing.Worker": "notes",
        "tq.worker.context": "Aside Channel Teller is_last waiting waiting_for_tasks working",
        "tq.worker.context.Context": _CONTEXT,
        "tq.worker.handlers": "Loaded adding is_async_callable returns_coroutine",
        "tq.worker.handlers.Handler": "asks gives_up",
        "tq.worker.handlers.Handlers": "mark_durable",
    }.items()
} | {
    "tq.AsyncClient.retry_workflow()": {"by"},
    "tq.Client.retry_workflow()": {"by"},
    "tq certs ca": _FOLDER,
    "tq certs issue": _FOLDER,
    "tq replay": {"--patience", "--patience defaults to '2s'", "--patience takes a value"},
}
"""The old and internal names that this release removes, by location. Their members need no entry."""
CHANGED_DEFAULTS = {
    "tq.App.embedded()": {"drain defaults to 5"},
    "tq.Context()": {"max_attempts defaults to 5"},
    "tq.Retry()": {"max_attempts defaults to 5"},
    "tq.contrib.django.on_commit()": {"robust defaults to True"},
    "tq.worker.context.Context()": {"max_attempts defaults to 5"},
    **{
        f"tq.testing.{name}.run_until_done()": {"timeout defaults to 36000.0"}
        for name in ("Inline", "MemoryBroker", "Cluster")
    },
}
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
