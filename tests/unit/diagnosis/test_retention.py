"""The retention forecast, from the responses of a cluster to the warning."""

import re
from collections import defaultdict

import pytest

from tests.unit.cli.fake import FakeClient
from tq.client import sync_client
from tq.client.models import History, QueueInfo, QueueSettings
from tq.diagnosis.findings import format_fix
from tq.diagnosis.retention import check_retention
from tq.diagnosis.sizing import IDEMPOTENCY_KEY_BYTES, TOMBSTONE_BYTES
from tq.errors import PermissionDenied

GIB = 2**30
DAY_MS = 86_400_000
HOUR = 60  # The history of a day has one step per minute.
DEFAULTS = {"finished_keep_ms": DAY_MS, "finished_keep_tasks": 1_000_000, "dead_keep_ms": 30 * DAY_MS}


def history(rates, dead_share=0.0):
    """Return a day's history that ends with these rates per second, one for each minute."""

    def series(share):
        return (*[None] * (1_439 - len(rates)), *(round(60 * rate * share) for rate in rates), 0)

    return History(60.0, 0.0, series(1), series(1 - dead_share), series(0), series(dead_share), series(0), ())


@pytest.fixture
def check(monkeypatch):
    def run(
        rates,
        *,
        free_gib=(20,),
        task_bytes=100_000,
        tasks=10_000,
        tombstones=0,
        keys=0,
        unused_bytes=0,
        dead_share=0.0,
        retention=DEFAULTS,
        tombstone_keep_ms=DAY_MS,
        own_queue=None,
        other_tables=(),
        other_stats=(),
        **responses,
    ):
        monkeypatch.setattr(sync_client, "client_method", lambda _operation: lambda *_arguments: tombstone_keep_ms)
        used = 2**20 + tasks * task_bytes + tombstones * (TOMBSTONE_BYTES + bool(keys) * IDEMPOTENCY_KEY_BYTES)
        rows = {"tasks": tasks, "tombstones": tombstones, "keys": keys}
        store = {"used_bytes": used, "file_bytes": used + unused_bytes, "rows": rows}
        rows["tombstones"] //= 100  # A row is a block of tombstones.
        store["table_bytes"] = defaultdict(
            int, specs=2**20 + tasks * task_bytes, tombstones=tombstones * TOMBSTONE_BYTES
        )
        store["table_bytes"].update(other_tables)
        stats = {"store": store, "raft": {"journal_bytes": 0}, "tasks": {"completed": tasks}, **dict(other_stats)}
        nodes = [
            {"id": f"n{number}", "disk_free_bytes": gib and (gib + 1) * GIB, "disk_free_min_bytes": GIB}
            for number, gib in enumerate(free_gib, 1)
        ]
        queues = [QueueInfo("default"), *([QueueInfo("own", settings=own_queue)] if own_queue else [])]
        client = FakeClient(**{"history": history(rates, dead_share), "stats": stats, "queues": queues, **responses})
        findings = check_retention(client, {"cluster": {"leader": "n1"}, "nodes": nodes, "retention": retention})
        return next((f"{each.problem}{format_fix(each.problem)}" for each in findings), None)

    return run


def read_suggestions(warning):
    return {name: int(value) for name, value in re.findall(r"`retention\.(\w+)` to (\d+)", warning)}


def test_warning_has_the_figures_and_the_node_with_the_least_space(check):
    warning = check([100] * HOUR, free_gib=(500, None, 20))
    for figure in ("n3", "100 tasks", "97.7 KiB", "954.7 MiB", "93.1 GiB", "20.9 GiB"):
        assert figure in warning


@pytest.mark.parametrize(
    ("rate", "cluster", "settings"),
    [
        (100, {}, {"finished_keep_tasks"}),
        (10_000, {"task_bytes": 600}, {"tombstone_keep_ms"}),
        (1_000, {"task_bytes": 600, "dead_share": 0.05}, {"dead_keep_ms"}),
        (10_000, {"dead_share": 0.01}, {"finished_keep_tasks", "dead_keep_ms", "tombstone_keep_ms"}),
    ],
)
def test_suggested_settings_end_the_warning(check, rate, cluster, settings):
    suggested = read_suggestions(check([rate] * HOUR, **cluster))
    assert suggested.keys() == settings
    tombstone_keep_ms = suggested.pop("tombstone_keep_ms", DAY_MS)
    assert check([rate] * HOUR, retention=DEFAULTS | suggested, tombstone_keep_ms=tombstone_keep_ms, **cluster) is None


@pytest.mark.parametrize(
    "rates",
    [
        pytest.param([], id="no history"),
        pytest.param([10_000] * (HOUR - 1), id="new"),
        pytest.param([0] * 1_439, id="idle"),
        pytest.param([0.1] * 40 + [10_000] * 20, id="burst in progress"),
        pytest.param([0.1] * 600 + [10_000] * 240 + [0.1] * 599, id="nightly batch"),
        pytest.param([10_000] * 50 + [0] * 10, id="finished import"),
    ],
)
def test_no_warning_without_a_sustained_load(check, rates):
    assert check(rates) is None


def test_batches_every_few_minutes_are_a_sustained_load(check):
    assert "100 tasks" in check([500, 0, 0, 0, 0] * 12)


@pytest.mark.parametrize(
    "cluster",
    [
        {"free_gib": (100,)},
        {"unused_bytes": 80 * GIB},
        {"retention": DEFAULTS | {"finished_keep_bytes": 10 * GIB}},
        {"retention": DEFAULTS | {"finished_keep_ms": 600_000}},
        {"free_gib": (0,), "tasks": 1_000_000, "tombstones": 8_640_000},  # It has levelled off.
    ],
)
def test_no_warning_if_the_store_fits(check, cluster):
    assert check([100] * HOUR, **cluster) is None


def test_idempotency_keys_enlarge_tombstones(check):
    cluster = {"task_bytes": 600, "tombstones": 1_000_000, "free_gib": (7,)}
    assert check([1_000] * HOUR, **cluster) is None
    assert read_suggestions(check([1_000] * HOUR, keys=1_010_000, **cluster)).keys() == {"tombstone_keep_ms"}


def test_queue_retention_replaces_the_cluster_settings(check):
    assert check([100] * HOUR, own_queue=QueueSettings(finished_keep=60)) is None
    assert "tq queues set" in check([100] * HOUR, task_bytes=600, own_queue=QueueSettings(finished_keep=30 * 86_400))


@pytest.mark.parametrize("responses", [{"history": PermissionDenied("not allowed")}, {"stats": {"tasks": {}}}])
def test_no_warning_if_the_broker_or_the_key_withholds_data(check, responses):
    assert check([100] * HOUR, **responses) is None


def test_suggested_result_expiry_ends_the_warning(check):
    usage = 2_000 * 86_400
    warning = check([200] * HOUR, task_bytes=600, other_stats={"key_value_usage": usage})
    assert "32.2 GiB" in warning
    percent = int(re.search(r"`result_expires` to (\d+)%", warning)[1])
    assert check([200] * HOUR, task_bytes=600, other_stats={"key_value_usage": usage * percent / 100}) is None


@pytest.mark.parametrize(
    ("cluster", "is_reported"),
    [
        ({}, False),
        ({"other_tables": {"keys": 10 * GIB}}, True),
        ({"other_tables": {"operations": 10 * GIB}}, True),
        ({"other_stats": {"tasks": {"waiting": 1_000_000}}}, True),
        ({"other_stats": {"tasks": {"pending": 1_000_000}}}, False),
        ({"other_tables": {"keys": 4 * GIB}, "other_stats": {"key_value_usage": 4 * GIB / 100}}, False),
    ],
)
def test_data_outside_retention_counts_once(check, cluster, is_reported):
    assert (check([100] * HOUR, task_bytes=15_000, **cluster) is not None) == is_reported
