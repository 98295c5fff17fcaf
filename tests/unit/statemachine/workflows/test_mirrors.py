"""Groups that list another group's members in a different order: log formats, conflicts, purging and salvage."""

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import ON_DONE, Spec, encode
from tq.sim.checkers.groups import check_groups
from tq.statemachine import commands as c
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.replay_only import GROUP_MIRRORS_FORMAT
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.statemachine.settings import Settings
from tq.statemachine.table_scan import scan
from tq.statemachine.workflows import group
from tq.store import keys
from tq.store.tables import Table

ORIGINAL, REPEAT, NEXT = b"g" * 16, b"h" * 16, 9


def submit(d, id, members, steps=(), open_ms=None):
    """Submit a group of tasks, and return its outcome and ID."""
    specs = [encode(Spec(id_of(n), "echo", b"")) for n in (*members, *steps)]
    row = [id, "all", open_ms, list(map(id_of, members)), list(map(id_of, steps))]
    _items, ((outcome, _state, id, _error),) = d.execute(c.SubmitGroups(specs, [row], None))
    return outcome, id


def mirrored(format_=FORMAT):
    d = Driver(Settings(), format_)
    d.open_session()
    submit(d, ORIGINAL, [1, 2])
    _outcome, mirror = submit(d, REPEAT, [2, 1])
    return d, mirror


def positions(d, id):
    return [row.id[-1] for row in group.read_members(d.txn, id, b"", 10)]


def run_all(d):
    while held := d.claim():
        for id, fence in held:
            d.complete(id, fence)


def test_older_format_keeps_the_first_order():
    d, id = mirrored(GROUP_MIRRORS_FORMAT - 1)
    assert (id, d.machine.format) == (ORIGINAL, GROUP_MIRRORS_FORMAT - 1)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"members": [1, 2], "open_ms": 1000}, {"members": [2, 1]}),
        ({"members": [1, 2]}, {"members": [2, 1], "open_ms": 1000}),
        ({"members": [1], "steps": [2]}, {"members": [2], "steps": [1]}),
    ],
)
def test_order_that_cannot_be_mirrored_is_a_conflict(first, second):
    d = Driver(Settings(), FORMAT)
    submit(d, ORIGINAL, **first)
    assert submit(d, REPEAT, **second) == (SubmitOutcome.CONFLICT, None)


@pytest.mark.parametrize("purges_mirror", [False, True])
def test_purge_of_either_group_leaves_no_row(purges_mirror):
    d, mirror = mirrored()
    run_all(d)
    d.execute(c.Purge(d.new_operation_id(), [mirror if purges_mirror else ORIGINAL]))
    assert [(group.read(d.txn, id), positions(d, id)) for id in (ORIGINAL, mirror)] == [(None, [])] * 2


def test_salvage_without_any_one_row_leaves_no_wait_and_no_wrong_position():
    def start():
        d, mirror = mirrored()
        d.submit(NEXT, depends_on=((mirror, ON_DONE),))
        return d, mirror

    intact, mirror = start()
    digest = intact.digest()
    assert (repair(intact.txn), intact.digest()) == (Losses(), digest)
    for key, _ in scan(intact.txn, Table.KEYS):
        d, _ = start()
        d.txn.delete(Table.KEYS, key)
        losses = repair(d.txn)
        d.restart()
        d.apply(c.Cancel(list(losses.incomplete), 0), c.DependentsStep())
        for _ in range(2):
            run_all(d)
            d.now_ms += 60_000
            d.advance(c.Timer.GROUP_OPEN)
        assert d.state(NEXT) in ("completed", "cancelled"), key
        assert not list(check_groups(d.txn)), key
        if key == keys.group(mirror):
            submit(d, REPEAT, [2, 1])
        assert positions(d, mirror) == [2, 1] or group.read(d.txn, mirror).state.name == "DEAD", key
