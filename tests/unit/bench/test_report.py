"""Tests for benchmark reports and host information."""

import json
import os
import re
from pathlib import Path

import pytest

from tq.bench import host_info, report
from tq.bench.measurements import Measurement

LINES = [
    Measurement("S1", "submits", 2_345, "/s", 2_000, "higher", "one client", is_headline=True),
    Measurement("S1", "p99", 3.0, "ms", 2, "lower"),
    Measurement("S4", "p50", 2.0, "ms", None, "lower"),
]


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> host_info.HostInfo:
    return host_info.gather(tmp_path_factory.mktemp("facts"), syncs=3, busy_seconds=0.1)


def test_host_info_describes_this_machine(host: host_info.HostInfo) -> None:
    assert host.cores == len(os.sched_getaffinity(0))
    assert host.sync.count == 3
    assert host.libraries["pysyncobj"] == "0.3.17"
    assert 1 < host.python_step_ns < 1e6
    assert "ns per calibration loop" in host.format_lines()[2]


def test_text_report_shows_result_target_and_verdict(host: host_info.HostInfo) -> None:
    text = report.format_text(host, LINES)
    assert "2,340 /s" in text or "2,350 /s" in text
    assert "≥ 2,000 /s" in text
    assert "MISSED" in text


def test_reports_show_the_baseline(host: host_info.HostInfo) -> None:
    line = Measurement("tls", "over TLS", 900, "/s", None, "higher", is_headline=True, without=1_200)
    assert "900 /s (baseline 1,200)" in report.format_text(host, [line])
    assert "| over TLS | 900 /s (baseline 1,200) |" in report.format_markdown(host, [line])


def test_json_report_is_one_document(host: host_info.HostInfo) -> None:
    document = json.loads(report.format_json(host, LINES))
    assert [line["kept"] for line in document["lines"]] == [True, False, None]
    assert document["facts"]["cores"] == host.cores


def test_write_replaces_the_text_between_the_markers(tmp_path: Path, host: host_info.HostInfo) -> None:
    page = tmp_path / "performance.md"
    page.write_text(f"before\n{report.BEGIN}\nold\n{report.END}\nafter\n", "utf-8")
    for _ in range(2):
        report.write(page, report.format_markdown(host, LINES))
    text = page.read_text("utf-8")
    assert text.startswith(f"before\n{report.BEGIN}\n")
    assert text.endswith(f"{report.END}\nafter\n")
    assert "old" not in text
    assert re.search(r"^\| submits \| 2,3[45]0 /s \|$", text, re.MULTILINE)
    assert "p99 |" not in text, "only headline results are written"


def test_each_cluster_size_has_its_own_table(tmp_path: Path, host: host_info.HostInfo) -> None:
    page = tmp_path / "performance.md"
    first, last = report.get_markers(3)
    page.write_text(f"{report.BEGIN}\none\n{report.END}\n{first}\nold\n{last}\nafter\n", "utf-8")
    assert report.has_markers(page, 1)
    assert report.has_markers(page, 3)
    assert not report.has_markers(page, 5)
    report.write(page, report.format_markdown(host, LINES), 3)
    text = page.read_text("utf-8")
    assert text.startswith(f"{report.BEGIN}\none\n{report.END}\n{first}\n")
    assert text.endswith(f"{last}\nafter\n")
    assert "old" not in text


def test_write_rejects_a_page_without_markers(tmp_path: Path) -> None:
    page = tmp_path / "performance.md"
    page.write_text("nothing here", "utf-8")
    with pytest.raises(ValueError, match="markers"):
        report.write(page, "x")


def test_process_memory_and_cpu_time_are_read() -> None:
    anonymous, resident = host_info.read_memory_mb(os.getpid())
    assert 1 < anonymous <= resident
    assert host_info.read_cpu_seconds(os.getpid()) > 0


def test_background_load_covers_the_time_between_samples() -> None:
    samples = iter([(100.0, 40.0), (110.0, 43.0), (110.05, 43.05), (120.0, 43.0), (130.0, 60.0)])
    others = host_info.BackgroundLoad(lambda: next(samples))
    assert others.sample_percent() == 30
    assert others.sample_percent() == 30, "the last sample is too recent"
    assert others.sample_percent() == 0
    assert others.sample_percent() == 100


def test_background_load_excludes_this_process() -> None:
    before = host_info.read_cpu_use()
    sum(number * number for number in range(2_000_000))
    after = host_info.read_cpu_use()
    ours = (after[0] - before[0]) - (after[1] - before[1])
    assert ours > 0
