"""The short version of ``make powerloss``: power is lost at some recorded calls, or at all with ``TQ_LONG=1``."""

import os
from collections.abc import Iterator
from types import ModuleType

import pytest
import structlog

from tests.system.powerloss import preload, run, strace
from tests.system.powerloss.calls import (
    Call,
    Create,
    MakeDirectory,
    Mark,
    RecordingFailed,
    Rename,
    Sync,
    Translator,
    Truncate,
    Write,
)
from tests.system.powerloss.disk_model import DiskModel
from tq.errors import DataDamaged
from tq.sim.random import SeededRandom

LONG = os.environ.get("TQ_LONG") == "1"
SEED = int(os.environ.get("TQ_POWERLOSS_SEED", "7"))
PROCESS_COUNT, STEPS = 3, 24
ONE_IN = 6  # Power is lost at one in this many calls.


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(40))
    yield
    structlog.configure(**before)


@pytest.fixture(scope="module")
def recording() -> list[Call]:
    if (reason := run.skip_reason()) is not None:
        pytest.skip(f"the calls of a process cannot be recorded here: {reason}")
    return run.record(run.recorders()[0], SEED, PROCESS_COUNT, STEPS)


@pytest.mark.timeout(600)
def test_acknowledged_writes_survive_power_loss(recording: list[Call]) -> None:
    report = run.Report()
    run.lose_power(recording, SEED, run.everywhere if LONG else run.some(SEED, ONE_IN), report)
    print("\n".join(report.lines()))
    assert report.points > 20


def is_header_write(call: Call) -> bool:
    return isinstance(call, Write) and call.path == "store/data.mdb" and call.offset < 2 * 4096


def kill_points(calls: list[Call]) -> list[int]:
    """Return the riskiest calls: the rename of the new store, a commit's meta page, a new segment, and random ones."""
    meta = [n for n, call in enumerate(calls) if is_header_write(call)]
    renames = [n for n, call in enumerate(calls) if isinstance(call, Rename)]
    store = next(n for n in renames if calls[n] == Rename("store.new", "store"))
    return [store, meta[-1], meta[-1] + 2, renames[len(renames) // 2], *SeededRandom(SEED).bytes(20 if LONG else 1)]


@pytest.mark.timeout(600)
def test_power_loss_after_restart_of_killed_process(recording: list[Call]) -> None:
    """The restarted process sees the killed one's unsynced writes, which a power loss removes unless it syncs them."""
    report = run.Report()
    for number in kill_points(recording):
        killed = run.Killed.at(recording, number)
        second_recording = run.record(run.recorders()[0], SEED + number, 1, 15, killed)
        try:
            run.lose_power(
                second_recording, SEED, run.everywhere if LONG else run.some(SEED + number, ONE_IN), report, killed
            )
        except BaseException as error:
            error.add_note(f"the previous process was killed after call {number}, {recording[number]}")
            raise
    print("\n".join(report.lines()))


@pytest.mark.parametrize("of", ["raft/", "store/data.mdb", "store/synced"])
def test_checks_fail_when_syncs_are_removed(recording: list[Call], of: str) -> None:
    """Removing the log's or the store's syncs from the recording must violate a guarantee."""
    calls = [call for call in recording if not (isinstance(call, Sync) and call.path.startswith(of))]
    report = run.Report()
    with pytest.raises((AssertionError, DataDamaged)):
        run.lose_power(calls, SEED, run.everywhere, report)


@pytest.mark.parametrize("recorder", [strace, preload], ids=["strace", "preload"])
def test_both_recorders_produce_same_calls(recording: list[Call], recorder: ModuleType) -> None:
    if (reason := recorder.skip_reason()) is not None:
        pytest.skip(reason)
    assert run.record(recorder, SEED, PROCESS_COUNT, STEPS) == recording
    assert any(isinstance(call, Mark) for call in recording)


# ---- the disk model ---------------------------------------------------------------------------------


def surviving_files(calls: list[Call], mode: str, seed: int = 0) -> dict[str, bytes]:
    """Return the files that remain if power is lost after the last call."""
    disk_model = DiskModel()
    for call in calls:
        disk_model.begin(call)
        disk_model.end(call)
    with run.scratch() as folder:
        disk_model.lost(mode, SeededRandom(seed)).write_to(folder / "d")
        return {
            str(path.relative_to(folder / "d")): path.read_bytes()
            for path in (folder / "d").rglob("*")
            if path.is_file()
        }


def test_only_synced_writes_are_durable() -> None:
    calls = [Create("f"), Write("f", None, b"ab"), Sync("f"), Sync(""), Write("f", None, b"cd"), Write("f", 0, b"X")]
    assert surviving_files(calls, "nothing") == {"f": b"ab"}
    assert surviving_files(calls, "everything") == {"f": b"Xbcd"}
    assert surviving_files(calls, "last") == {"f": b"Xb"}
    assert {surviving_files(calls, "sectors", seed)["f"] for seed in range(40)} == {b"ab", b"Xb", b"abcd", b"Xbcd"}
    assert surviving_files([*calls, Sync("f")], "nothing") == {"f": b"Xbcd"}


def test_name_is_durable_after_directory_sync() -> None:
    calls = [MakeDirectory("d"), Create("d/f"), Write("d/f", None, b"ab"), Sync("d/f"), Sync("d")]
    assert surviving_files(calls, "nothing") == {}
    assert surviving_files([*calls, Sync("")], "nothing") == {"d/f": b"ab"}
    renamed = [*calls, Sync(""), Rename("d", "e"), Write("e/f", None, b"c"), Sync("e/f")]
    assert surviving_files(renamed, "nothing") == {"d/f": b"abc"}
    assert surviving_files(renamed, "everything") == {"e/f": b"abc"}


def test_writes_are_torn_between_sectors_only() -> None:
    calls = [Create("f"), Write("f", 0, bytes(1024)), Sync("f"), Sync(""), Write("f", 100, b"x" * 1000)]
    contents = {surviving_files(calls, "sectors", seed)["f"].replace(b"\0", b".") for seed in range(40)}
    first, second, third = b"x" * 412, b"x" * 512, b"x" * 76
    assert b"." * 1024 in contents
    assert b"." * 512 + second in contents
    assert b"." * 100 + first + b"." * 512 in contents
    assert all(
        content[100:512] in (first, b"." * 412)
        and content[512:1024] in (second, b"." * 512)
        and content[1024:] in (third, b"")
        for content in contents
    )


def test_synchronous_write_makes_only_itself_durable() -> None:
    calls = [Create("f"), Truncate("f", 4), Sync("f"), Sync(""), Write("f", 0, b"a"), Write("f", 1, b"b", True)]
    assert surviving_files(calls, "nothing") == {"f": b"\0b\0\0"}


# ---- strace -----------------------------------------------------------------------------------------


def hexed(text: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in text.encode())


def read_trace(*lines: str) -> list[Call]:
    reader = strace._Reader(Translator("/d", "/ack_log"))
    for line in lines:
        reader.take(line)
    return reader.to.calls


def test_only_unrecorded_calls_may_overlap() -> None:
    ours = f"7 fsync(3<{hexed('/d/f')}>"
    other = f"8 lseek(4<{hexed('pipe:[1]')}>, 0, SEEK_CUR"
    assert read_trace(
        other + " <unfinished ...>", ours + ") = 0", "8 <... lseek resumed>) = -1 ESPIPE (Illegal seek)"
    ) == [Sync("f")]
    with pytest.raises(RecordingFailed, match="two threads"):
        read_trace(ours + " <unfinished ...>", other + ") = 0", "7 <... fsync resumed>) = 0")


def test_unsupported_call_fails_the_recording() -> None:
    for line in (
        f"7 fallocate(3<{hexed('/d/f')}>, 0, 0, 4096) = 0",
        f"7 mmap(NULL, 4096, PROT_READ|PROT_WRITE, MAP_SHARED, 3<{hexed('/d/f')}>, 0) = 0x7f0000000000",
        f'7 write(3<{hexed("/d/f")}>, "{hexed("ab")}", 2) = 1',
        f'7 write(3<{hexed("/d/f")}>, "{hexed("ab")}"..., 5) = 5',
        "7 something else",
    ):
        with pytest.raises(RecordingFailed):
            read_trace(line)
    assert read_trace(f"7 fallocate(3<{hexed('/other')}>, 0, 0, 4096) = 0") == []
