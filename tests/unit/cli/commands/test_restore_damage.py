"""``tq restore`` on a data directory with a corrupt store, or with a log entry that cannot be applied."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from uuid import UUID

import lmdb
import pytest

from tests.simulation.statemachine import indexes
from tests.support import corruption
from tests.support.stored_tasks import open_state
from tests.unit.cli.fake import FakeClient, run
from tq.model.enums import State
from tq.model.task_spec import Spec, encode, parse
from tq.raft.log.recovery import create_restored_journal, open_journal
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.commands import Cancel, Claim, Command, SessionOpen, Submit
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.results import ApplyResult
from tq.statemachine.tasks.task import state_of
from tq.store.lmdb_file import table_name
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.system import RealClock, RealDisk, RealRandom

SESSION = b"s" * 16
IDS = [b"task number %04d" % number for number in range(200)]
PAYLOADS = {id: b"payload %s" % id[-4:] for id in IDS}
SPECS = [Spec(id, "work", PAYLOADS[id], idempotency_key=id.hex(), delay_ms=9_000 * (id >= IDS[190])) for id in IDS]
COMMANDS = [
    Submit(list(map(encode, SPECS))),
    SessionOpen(SESSION, "worker", ["work"], ["default"]),
    Cancel(IDS[:10], 0),
    Claim(SESSION, 1, [], 5),
]
STATES = dict(zip(IDS, [State.CANCELLED] * 10 + [State.PENDING] * 180 + [State.SCHEDULED] * 10, strict=True))


def write_node(
    data: Path, *, has_whole_log: bool, later: Sequence[Command] = (), stored: Sequence[Command] = COMMANDS
) -> None:
    """Write a data directory whose store contains entry 2. Each of the ``later`` commands is only in the log."""
    disk = RealDisk(str(data))
    entries = [encode_entry(1_000, commands, FORMAT) for commands in [stored, *([command] for command in later)]]
    if not has_whole_log:
        create_restored_journal(disk, RealRandom(), 2)
    with closing(open_journal(disk, RealRandom(), applied_index=0 if has_whole_log else 2)) as journal:
        journal.set_term(5, None)
        for index in range(journal.last_index + 1, len(entries) + 2):
            journal.append(b"\x01" + entries[index - 2], index, 5)
        journal.sync()
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        store.add_checksums_if_small()
        StateMachine(store.txn).apply(2, entries[0])
        store.checkpoint(2)


def restore(data: Path, *options: str, exit_code: int = 0) -> str:
    config = data.with_suffix(".toml")
    config.write_text(f'[node]\nid = "n1"\ndata_dir = "{data}"\n')
    result = run(FakeClient(), "restore", str(data), "--config", str(config), *options)
    assert result.exit_code == exit_code, (result.stderr, result.exception)
    return result.stderr


def read_states(data: Path) -> dict[bytes, State]:
    """Return each task's state, after checking the indexes and the payloads of the tasks that can run."""
    with open_state(str(data)) as txn:
        states = {id: state_of(raw) for id, raw in indexes.read_table(txn, Table.TASKS)}
        indexes.check(txn, set(states), set())
        for id, raw in indexes.read_table(txn, Table.SPECS):
            assert states[id] is State.CANCELLED or parse(raw).payload == PAYLOADS[id]
    return states


def zero_first_page(data: Path, table: Table) -> None:
    with lmdb.open(str(data / "store"), readonly=True, lock=False, max_dbs=1) as environment:
        database = environment.open_db(table_name(table), create=False)
        with environment.begin(database) as txn:
            key, value = next(iter(txn.cursor()))
    corruption.zero_pages(data, key + value)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.mark.parametrize("table", [Table.META, Table.SPECS])
def test_complete_log_replaces_a_corrupt_store(data: Path, table: Table) -> None:
    write_node(data, has_whole_log=True)
    zero_first_page(data, table)
    restore(data)
    assert read_states(data) == STATES


def test_salvage_corrects_one_flipped_bit(data: Path) -> None:
    write_node(data, has_whole_log=False)
    corruption.flip(data, PAYLOADS[IDS[50]])
    assert IDS[50].hex() in restore(data, "--salvage")
    assert read_states(data) == STATES


def test_salvage_cancels_only_the_task_whose_payload_is_corrupt(data: Path) -> None:
    write_node(data, has_whole_log=False, later=[Claim(SESSION, 2, [], 100)])
    corruption.flip(data, PAYLOADS[IDS[50]], mask=0xFF)
    assert "--salvage" in restore(data, exit_code=1)
    assert str(UUID(bytes=IDS[50])) in restore(data, "--salvage")
    assert read_states(data) == STATES | {IDS[50]: State.CANCELLED}


@pytest.mark.parametrize(
    "name", ["NAMES", "TASKS", "SPECS", "READY", "TIMERS", "HELD", "ENDED", "SESSIONS", "KEYS", "COUNTS"]
)
def test_salvage_of_a_lost_page_keeps_every_task_that_it_does_not_list(data: Path, name: str) -> None:
    write_node(data, has_whole_log=False)
    zero_first_page(data, Table[name])
    report = restore(data, "--salvage")
    listed = [id for id in IDS if str(UUID(bytes=id)) in report]
    assert name in report
    assert bool(listed) is (name in ("TASKS", "SPECS"))
    assert read_states(data) == STATES | dict.fromkeys(listed, State.CANCELLED)


def test_salvage_cancels_a_task_that_has_lost_its_dependencies(data: Path) -> None:
    specs = [SPECS[0], Spec(IDS[1], "work", b"", depends_on=((IDS[0], 0),))]
    write_node(data, has_whole_log=False, stored=[Submit(list(map(encode, specs)))])
    zero_first_page(data, Table.KEYS)
    assert str(UUID(bytes=IDS[1])) in restore(data, "--salvage")
    assert read_states(data) == {IDS[0]: State.PENDING, IDS[1]: State.CANCELLED}


def test_salvage_keeps_the_tasks_of_a_lost_limit(data: Path) -> None:
    specs = [encode(Spec(id, "work", PAYLOADS[id], concurrency_key=("tenant", 1))) for id in IDS[:3]]
    write_node(data, has_whole_log=False, stored=[Submit(specs), *COMMANDS[1::2]])
    zero_first_page(data, Table.KEYS)
    restore(data, "--salvage")
    assert read_states(data) == dict.fromkeys(IDS[:3], State.PENDING)


def test_salvage_rejects_a_state_on_which_a_broker_would_fail(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.statemachine.salvage.limit_rows.rebuild", lambda _txn: None)
    specs = [encode(Spec(id, "work", b"", concurrency_key=("tenant", 1))) for id in IDS[:3]]
    write_node(data, has_whole_log=False, stored=[Submit(specs), *COMMANDS[1::2]])
    zero_first_page(data, Table.KEYS)
    before = corruption.store_file(data).read_bytes()
    assert "backup" in restore(data, "--salvage", exit_code=1)
    assert corruption.store_file(data).read_bytes() == before


def test_restore_stops_before_a_failing_entry(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    poison, later = b"p" * 16, b"l" * 16
    submissions = [Submit([encode(Spec(id, "work", b""))]) for id in (poison, later)]
    write_node(data, has_whole_log=False, later=[Cancel([IDS[50]], 0), *submissions])
    apply = StateMachine.apply

    def apply_with_bug(machine: StateMachine, index: int, entry: bytes) -> ApplyResult:
        if poison in entry:
            raise KeyError(7)
        return apply(machine, index, entry)

    monkeypatch.setattr(StateMachine, "apply", apply_with_bug)
    assert "--before-entry 4" in restore(data, exit_code=1)
    for unusable in ("2", "6"):
        restore(data, "--before-entry", unusable, exit_code=2)
    report = restore(data, "--before-entry", "4")
    assert all(str(UUID(bytes=id)) in report for id in (poison, later))
    assert read_states(data) == STATES | {IDS[50]: State.CANCELLED}
