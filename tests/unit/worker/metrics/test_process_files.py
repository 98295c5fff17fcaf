"""Combining the metric files of running and exited processes."""

import os
from contextlib import closing
from pathlib import Path

import pytest
from prometheus_client.mmap_dict import MmapedDict, mmap_key

from tq.worker.metrics.scrape import ProcessFiles

UNUSED_PID = 1 << 30  # Above every system's limit.


def write(directory: Path, kind: str, pid: int, value: float, set_at: float = 0) -> None:
    with closing(MmapedDict(str(directory / f"{kind}_{pid}.db"))) as file:
        file.write_value(mmap_key("orders", "orders", [], [], "Orders"), value, set_at)


def read(files: ProcessFiles) -> list[float]:
    return [sample.value for family in files.collect() for sample in family.samples]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("counter", 18),
        ("summary", 18),
        ("gauge_sum", 18),
        ("gauge_min", 2),
        ("gauge_max", 7),
        ("gauge_mostrecent", 2),
        ("gauge_livesum", 4),
        ("gauge_all", 4),
    ],
)
def test_exited_processes_keep_their_values_but_not_their_files(tmp_path: Path, kind: str, expected: int) -> None:
    files = ProcessFiles(tmp_path)
    write(tmp_path, kind, os.getpid(), 4, set_at=1)
    for number, (value, set_at) in enumerate([(7, 20), (2, 30), (5, 10)]):
        write(tmp_path, kind, UNUSED_PID + number, value, set_at)
        files.compact()
    assert read(files) == read(files) == [expected]
    assert {path.stem for path in tmp_path.iterdir()} <= {f"{kind}_{os.getpid()}", f"{kind}_exited"}


def test_empty_files_are_ignored(tmp_path: Path) -> None:
    for pid in (os.getpid(), UNUSED_PID):
        (tmp_path / f"counter_{pid}.db").touch()
    assert read(ProcessFiles(tmp_path)) == []
    assert len(list(tmp_path.iterdir())) == 1


@pytest.mark.parametrize("content", [b"\x40", b"\x40" + bytes(7) + b"\x7f" * 100, b"\x20" + bytes(100)])
def test_corrupt_file_does_not_hide_other_values(tmp_path: Path, content: bytes) -> None:
    write(tmp_path, "counter", UNUSED_PID, 5)
    for pid in (os.getpid(), UNUSED_PID + 1):
        (tmp_path / f"counter_{pid}.db").write_bytes(content)
    assert read(ProcessFiles(tmp_path)) == [5]
    assert {path.stem for path in tmp_path.iterdir()} == {f"counter_{os.getpid()}", "counter_exited"}
