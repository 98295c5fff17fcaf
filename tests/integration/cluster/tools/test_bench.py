"""Smoke tests of the benchmarks on real processes. They check that values are measured, not how good they are."""

import json
import os
import signal
import subprocess
import time
from pathlib import Path

import attrs
import pytest

from tests.tools.bench import ROOT, flow_control, many_tenants
from tests.tools.bench import scenarios as internal_scenarios
from tq.bench import capacity, scenarios, steady_state
from tq.devserver.processes import TQ_COMMAND

TINY = attrs.evolve(scenarios.QUICK, samples=5, drain_tasks=300)


@pytest.fixture(autouse=True)
def _importable_tools(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))


def test_bench_command_prints_one_json_document() -> None:
    completed = subprocess.run(
        [*TQ_COMMAND, "bench", "--quick", "--json", "S1", "S7"], capture_output=True, text=True, timeout=60
    )
    assert completed.returncode == 0, completed.stderr
    lines = json.loads(completed.stdout)["lines"]
    assert [line["scenario"] for line in lines] == ["S1", "S1", "S1", "S1", "S1", "S7"]
    assert lines[0]["value"] > 10
    assert lines[1]["value"] <= lines[2]["value"], "p50 and p99"
    assert lines[3]["value"] > 10, "reads"
    assert lines[4]["value"] > 10, "submissions through the app API"
    assert lines[5]["value"] is None


def test_failover_benchmark() -> None:
    (pause_ms,) = scenarios.measure_failovers_ms(3, "fast", 1)
    assert 0 < pause_ms < 30_000


def test_connection_and_batch_benchmarks() -> None:
    singles, p99 = scenarios.measure_many_connections(TINY)
    assert singles.value is not None
    assert p99.value is not None
    assert singles.value > 100
    one, four = scenarios.measure_batches(TINY)
    assert one.value is not None
    assert four.value is not None
    assert min(one.value, four.value) > 1_000


def test_drain_and_latency_benchmarks() -> None:
    (drain,) = scenarios.measure_drain(TINY)
    assert drain.value is not None
    assert 0 < drain.value < scenarios.DRAIN_SECONDS_MAX
    p50, p99, start = scenarios.measure_latency(TINY)
    assert p50.value is not None
    assert p99.value is not None
    assert start.value is not None
    assert 1 < p50.value <= p99.value
    assert 0 < start.value < p99.value


def test_throughput_benchmark() -> None:
    lines = list(scenarios.measure_throughput(attrs.evolve(TINY, work_seconds=1.0)))
    assert all(line.value is not None and line.value > 0 for line in lines)


def test_steady_state_benchmark() -> None:
    throughput, cpu, ratio = scenarios.measure_steady_state(TINY)
    assert min(throughput.value, throughput.without, cpu.value, cpu.without) > 0
    assert ratio.value == cpu.value / cpu.without


def test_provider_benchmark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow_control, "WORKERS", 1)
    used, rejected = flow_control.measure_provider(1, 0.5)
    assert used.value > 0
    assert rejected.value == 0, "the calls do not fill one window"


def test_tenants_benchmark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(many_tenants, "ALTERNATIONS", 1)
    monkeypatch.setattr(many_tenants, "WORKERS", 1)
    start_cpu, *_others = many_tenants.measure(1, 500, 0.5, lambda _cluster: (1.0, 1.0))
    assert min(start_cpu.value, start_cpu.without) > 0


def test_tls_benchmark() -> None:
    lines = list(scenarios.measure_tls(TINY))
    assert len(lines) == 3
    assert all(line.value and line.without for line in lines)


def test_connection_flood_benchmark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(internal_scenarios, "KINDS", ["guessed keys"])
    monkeypatch.setattr(internal_scenarios, "ALTERNATIONS", 1)
    (line,) = internal_scenarios.measure_connection_flood(TINY)
    assert line.value
    assert line.without


def test_web_ui_load_benchmark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(internal_scenarios, "ALTERNATIONS", 1)
    (line,) = internal_scenarios.measure_web_ui_load(attrs.evolve(TINY, work_seconds=1.0))
    assert "; 0 elections; " in line.note
    assert "pages" in line.note


def test_sigterm_ends_child_processes_and_removes_the_directory(tmp_path: Path) -> None:
    bench = subprocess.Popen(
        [*TQ_COMMAND, "bench", "S1"], env={**os.environ, "TMPDIR": str(tmp_path)}, stderr=subprocess.PIPE, text=True
    )
    try:
        while not list(tmp_path.glob("tq-bench-*/load-1.log")):
            assert bench.poll() is None, "the benchmark exited before the signal"
        bench.send_signal(signal.SIGTERM)
        _, errors = bench.communicate(timeout=30)
    finally:
        bench.kill()
    assert bench.returncode == 130, errors
    assert "interrupted" in errors
    assert not list(tmp_path.iterdir())
    deadline = time.monotonic() + 10  # The kernel needs a moment to end the grandchildren.
    while remaining := [line for line in map(command_line, Path("/proc").glob("[0-9]*")) if str(tmp_path) in line]:
        assert time.monotonic() < deadline, remaining


def command_line(process: Path) -> str:
    try:
        return (process / "cmdline").read_text("utf-8", "replace")
    except FileNotFoundError, ProcessLookupError:
        return ""  # The process has exited.


def test_capacity_benchmark() -> None:
    peak, _sustained, point = scenarios.SCENARIOS["capacity"](attrs.evolve(TINY, seconds=2))
    assert 0 < point.value == peak.value < 2 * TINY.offered_rates[0]


def test_capacity_benchmark_notices_that_retention_falls_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "Retention", lambda tasks, _tombstone_ms: steady_state.Retention(tasks, 600_000))
    point = capacity.measure_rate(1, 250, 1, keep_seconds=0.1)
    assert point.started_per_second > 0
    assert point.is_retention_behind
