"""Prometheus metrics, rendered on demand from the statistics that the broker's components already collect.

Metric names are public. Labels are queues, events and problems, which are all bounded, and never task IDs.

The text is rendered on the broker's event loop, and there may be many queues. prometheus_client therefore encodes one
page of queues at a time. A registry was rejected because it encodes everything in one call, which blocks the loop for
almost a second at 10,000 queues.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Final

from prometheus_client import GC_COLLECTOR, PLATFORM_COLLECTOR, PROCESS_COLLECTOR, Metric
from prometheus_client.core import CounterMetricFamily as Counter
from prometheus_client.core import GaugeMetricFamily as Gauge
from prometheus_client.core import HistogramMetricFamily
from prometheus_client.exposition import choose_encoder

from tq.model.named_limits import LimitView
from tq.model.status import HistogramValues, NodeStats

OPENMETRICS_TYPE: Final = "application/openmetrics-text"
OPENMETRICS_END: Final = b"# EOF\n"
ROWS_PER_CHUNK: Final = 25

Rows = Iterable[Sequence[Any]]
"""Pages of rows."""


class Encoder:
    """Encodes metric families one at a time, as OpenMetrics or in the Prometheus text format.

    Attributes:
        content_type: The Content-Type header of the response.
        end: The bytes that must follow the last family.
    """

    def __init__(self, accept: str = "") -> None:
        """Choose the format from the ``Accept`` header.

        Large metric families are encoded in pieces that are concatenated afterwards. That is known to work only for
        OpenMetrics 1.0.0 and the Prometheus text format, so the header is not passed on to ``choose_encoder``.
        """
        is_openmetrics = OPENMETRICS_TYPE in accept
        self._encode: Callable[[Any], bytes]
        self._encode, self.content_type = choose_encoder(f"{OPENMETRICS_TYPE};version=1.0.0" if is_openmetrics else "")
        self.end = OPENMETRICS_END if is_openmetrics else b""

    def encode(self, family: Metric) -> bytes:
        """Return a family's HELP line, TYPE line and samples."""
        # OpenMetrics appends an end-of-file marker (`end`), which must appear only after the last family.
        return self._encode(_FamilyCollector(family)).removesuffix(self.end)

    def encode_samples(self, family: Metric) -> bytes:
        """Encode a metric family without its HELP and TYPE lines.

        A large family is encoded in several pieces, and those two lines must appear only once, before the first piece.
        """
        _help, _type, samples = self.encode(family).split(b"\n", 2)
        return samples


class _FamilyCollector:
    """A collector of one existing family. prometheus_client's encoders accept only collectors."""

    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterable[Metric]:
        return [self._family]


def render(
    encoder: Encoder,
    stats: NodeStats | None,
    events: Rows,
    queues: Rows,
    problems: Mapping[str, int],
    may_fail: int | None,
    limits: Sequence[LimitView] = (),
) -> Generator[None, None, bytes]:
    """Return the text that Prometheus scrapes. This generator yields regularly, so that the event loop can run.

    Args:
        stats: The node's statistics, as in a STATS response. If None, the node's and the process's metrics are omitted.
        events: Pages of ``[queue, event, count]``.
        queues: Pages of queues, as in a QUEUES response.
        problems: The number of problems by code.
        may_fail: How many more node failures the cluster tolerates, or None until all nodes have reported.
        limits: The named limits.
    """
    parts = yield from _encode_pages(encoder, events, _event_metrics)
    parts += yield from _encode_pages(encoder, queues, _queue_metrics)
    parts += yield from _encode_pages(encoder, [limits], _limit_metrics)
    if stats is not None:
        for families in (_lease_metrics, _latency_metrics, _node_metrics, _listener_metrics, _peer_metrics):
            parts += map(encoder.encode, families(stats))
        yield
        for collector in (PROCESS_COLLECTOR, PLATFORM_COLLECTOR, GC_COLLECTOR):
            parts += map(encoder.encode, collector.collect())
    parts.append(encoder.encode(_problem_metrics(problems)))
    if may_fail is not None:
        text = "Number of further node failures that the cluster tolerates"
        parts.append(encoder.encode(Gauge("tq_nodes_may_fail", text, may_fail)))
    yield
    return b"".join([*parts, encoder.end])


def _encode_pages(
    encoder: Encoder, pages: Rows, build_families: Callable[[Sequence[Any]], Iterable[Metric]]
) -> Generator[None, None, list[bytes]]:
    """Encode the metrics for many rows, such as one row per queue, and return the pieces of text in output order.

    ``build_families`` turns a list of rows into metric families. This generator yields after every ``ROWS_PER_CHUNK``
    rows, so that the event loop can run.

    Prometheus requires each family's lines to be contiguous, so the pieces are grouped by family. Each group starts
    with the HELP and TYPE lines, even if there are no rows.
    """
    parts_by_name = {family.name: [encoder.encode(family)] for family in build_families(())}
    for page in pages:
        # A page is empty if the caller may see none of its queues. Filtering it took time, so yield after it too.
        for start in range(0, len(page) or 1, ROWS_PER_CHUNK):
            for family in build_families(page[start : start + ROWS_PER_CHUNK]):
                parts_by_name[family.name].append(encoder.encode_samples(family))
            yield
    return [part for parts in parts_by_name.values() for part in parts]


def _build_histogram(name: str, text: str, histogram: HistogramValues) -> Metric:
    """Convert a histogram from the form that ``tq/broker/core/histogram.py`` produces."""
    # The last bucket has no upper bound, which Prometheus writes as "+Inf".
    buckets = [(str(bound or "+Inf"), count or 0) for bound, count in histogram["buckets"]]
    return HistogramMetricFamily(name, text, buckets, histogram["sum"])


def _problem_metrics(counts: Mapping[str, int]) -> Gauge:
    gauge = Gauge(
        "tq_problems", "Problems that tq doctor reports. Only the leader reports problems with workers", labels=["code"]
    )
    for code, count in counts.items():
        gauge.add_metric([code], count)
    return gauge


def _event_metrics(rows: Sequence[Any]) -> Iterable[Metric]:
    total = Counter("tq_tasks", "Task state changes, by queue and event", labels=["queue", "event"])
    for queue, event, count in rows:
        total.add_metric([queue, event], count)
    yield total


def _queue_metrics(queues: Sequence[Any]) -> Iterable[Metric]:
    """Yield the task counts, the age of the oldest task and the settings of each queue.

    Pending tasks are counted by ``band``, which is their priority range: low, normal or high.
    """
    pending = Gauge("tq_tasks_pending", "Tasks that are due to run, including blocked ones", labels=["queue", "band"])
    running = Gauge("tq_tasks_running", "Tasks that are leased to a worker", labels=["queue"])
    scheduled = Gauge("tq_tasks_scheduled", "Tasks that are scheduled to run later", labels=["queue"])
    diverged = Gauge("tq_tasks_paused", "Durable tasks that are paused", labels=["queue"])
    oldest = Gauge("tq_queue_oldest_ready_seconds", "Age of the task that has been ready longest", labels=["queue"])
    blocked = Gauge("tq_tasks_blocked", "Pending tasks that a limit or a pause keeps from starting", labels=["queue"])
    oldest_blocked = Gauge("tq_queue_oldest_blocked_seconds", "Longest wait of a blocked task", labels=["queue"])
    stalled = Gauge(
        "tq_queue_oldest_stalled_seconds", "Longest wait of a blocked task, except for a key's quota", labels=["queue"]
    )
    paused = Gauge("tq_queue_paused", "1 if the queue is paused", labels=["queue"])
    bound = Gauge("tq_queue_max_length", "Maximum queue length, if one is set", labels=["queue"])
    fallback = Gauge("tq_tasks_fallback", "Ready and running tasks of fallback workers", labels=["queue"])
    for queue in queues:
        name = queue["name"]
        fallback.add_metric([name], queue.get("fallback_ready", 0) + queue.get("fallback_running", 0))
        for band, count in queue["pending"].items():
            pending.add_metric([name, band], count)
        running.add_metric([name], queue["running"])
        scheduled.add_metric([name], queue["scheduled"])
        diverged.add_metric([name], queue["diverged"])
        oldest.add_metric([name], queue["oldest_ready_age_ms"] / 1000)
        blocked.add_metric([name], queue.get("blocked", 0))
        oldest_blocked.add_metric([name], queue.get("oldest_blocked_age_ms", 0) / 1000)
        stalled.add_metric([name], queue.get("oldest_stalled_age_ms", 0) / 1000)
        settings = queue["settings"]
        paused.add_metric([name], int(settings["paused"] is not None))
        if settings["max_length"] is not None:
            bound.add_metric([name], settings["max_length"])
    yield from (pending, running, scheduled, diverged, oldest, blocked, oldest_blocked, stalled, paused, bound)
    yield fallback
    yield _schedule_metric(queues)
    yield _error_pause_metric(queues)


def _error_pause_metric(queues: Sequence[Any]) -> Gauge:
    text = "Durable tasks that a matching error has paused, by step or function name"
    gauge = Gauge("tq_tasks_paused_by_error", text, labels=["queue", "type", "name", "error"])
    for queue in queues:
        for group in queue.get("error_pauses", ()):
            gauge.add_metric([queue["name"], group["type"], group["name"], group["error"]], group["count"])
    return gauge


def _schedule_metric(queues: Sequence[Any]) -> Gauge:
    text = "Age of the unfinished run that has kept a schedule from starting a due run"
    gauge = Gauge("tq_schedule_blocked_seconds", text, labels=["schedule", "queue", "state"])
    for queue in queues:
        for view in queue.get("blocked_schedules", ()):
            gauge.add_metric([view["name"], queue["name"], view["state"]], view["age"])
    return gauge


def _limit_metrics(limits: Sequence[LimitView]) -> Iterable[Metric]:
    """Yield the metrics of each named limit. Keys are not labels, because there can be any number of them."""
    units = Counter("tq_limit_units", "Units that a limit has charged or refunded", labels=["name", "event"])
    waiting = Gauge("tq_limit_waiting", "Pending tasks and steps that need the limit", labels=["name"])
    oldest = Gauge("tq_limit_oldest_wait_seconds", "Longest wait of a task that needs the limit", labels=["name"])
    paused = Gauge("tq_limit_paused", "1 if the whole limit is paused", labels=["name"])
    for limit in limits:
        name = limit["name"]
        units.add_metric([name, "charged"], limit["units_charged"])
        units.add_metric([name, "refunded"], limit["units_refunded"])
        waiting.add_metric([name], limit["waiting"])
        oldest.add_metric([name], (limit["oldest_wait_ms"] or 0) / 1000)
        paused.add_metric([name], int(limit["paused_until_ms"] is not None))
    yield from (units, waiting, oldest, paused)


def _lease_metrics(stats: NodeStats) -> Iterable[Metric]:
    yield Counter("tq_leases_expired", "Leases that expired", stats["leases_expired"])
    yield Counter("tq_stale_results", "Outcomes rejected because of a stale fencing token", stats["stale_results"])


def _node_metrics(stats: NodeStats) -> Iterable[Metric]:
    raft, applier, store, proposer = stats["raft"], stats["applier"], stats["store"], stats["proposer"]
    names = Gauge("tq_names", "Queue names or task type names in use. The limit is 65,536 of each", labels=["kind"])
    for kind, count in stats["names"].items():
        names.add_metric([kind], count)
    yield names
    yield Gauge("tq_workers", "Worker sessions", stats["workers"])
    yield Gauge("tq_connections", "Open client and worker connections", stats["connections"])
    yield Gauge("tq_claims_parked", "Claim requests that are waiting for a task", stats["claims_parked"])
    yield Counter("tq_requests", "Requests received", stats["requests"])
    yield Gauge("tq_raft_term", "Current Raft term", raft["term"])
    yield Gauge("tq_raft_is_leader", "1 if this node is the leader", int(raft["role"] == "LEADER"))
    yield Gauge("tq_raft_commit_index", "Highest committed log index", raft["commit_index"])
    yield Gauge("tq_raft_applied_index", "Highest applied log index", applier["applied_index"])
    yield Gauge(
        "tq_raft_checkpointed_index",
        "Highest log index that the store has synced to disk",
        applier["checkpointed_index"],
    )
    yield Gauge("tq_raft_fsync_seconds", "p99 duration of recent journal syncs", raft["sync_p99_ms"] / 1000)
    yield Gauge("tq_checkpoint_seconds", "Duration of the last store checkpoint", applier["checkpoint_last_ms"] / 1000)
    yield Counter("tq_log_entries", "Log entries proposed by this node", proposer["entries"])
    yield Counter("tq_log_commands", "Commands in the log entries proposed by this node", proposer["commands"])
    yield Counter(
        "tq_requests_refused",
        "Requests rejected because too many commands were waiting for the log",
        proposer["refused"],
    )
    yield Gauge("tq_journal_bytes", "Size of the journal", raft["journal_bytes"])
    yield Gauge("tq_store_used_bytes", "Size of the store pages in use", store["used_bytes"])
    yield Gauge("tq_disk_free_bytes", "Free space on the data directory's file system", stats["disk_free_bytes"])
    yield Gauge("tq_disk_is_low", "1 if free disk space is too low to accept submissions", int(stats["disk_is_low"]))


def _listener_metrics(stats: NodeStats) -> Iterable[Metric]:
    """Yield the security metrics of the node's listeners: missing TLS, the use of API keys, and certificate expiry.

    The keys of ``stats`` are part of the protocol. The help text of each metric says what its key means.
    """
    listeners = stats["doors"]
    yield Gauge(
        "tq_clients_overheard",
        "1 if other machines can reach the client listener and it has no TLS",
        int(listeners.get("is_overheard", 0)),
    )
    keys = stats["keys"]
    yield Gauge("tq_keys_required", "1 if clients and workers need an API key", keys["required"])
    yield Gauge("tq_clients_without_key", "Clients and workers connected without an API key", keys["without"])
    yield Gauge("tq_keys_ending", "API keys in use that expire within 14 days", keys["ending"])
    ends = Gauge(
        "tq_certificate_ends_timestamp_seconds",
        "Certificate expiry as a Unix timestamp, by setting in [tls]",
        labels=["key"],
    )
    for key, ends_s in listeners.get("certificate_ends_s", {}).items():
        ends.add_metric([key], ends_s)
    yield ends


def _latency_metrics(stats: NodeStats) -> Iterable[Metric]:
    yield _build_histogram("tq_submit_seconds", "Time from reading a submission to responding", stats["submit_seconds"])
    yield _build_histogram(
        "tq_claim_wait_seconds",
        "Time from a claim to its response, for claims that received tasks",
        stats["claim_wait_seconds"],
    )


def _peer_metrics(stats: NodeStats) -> Iterable[Metric]:
    yield Counter("tq_raft_elections", "Elections that this node started", stats["raft"]["terms_begun"])
    yield Gauge(
        "tq_clock_offset_seconds",
        "This node's wall clock minus the median of all nodes' clocks",
        stats["clock_offset_ms"] / 1000,
    )
    yield Gauge(
        "tq_clock_is_wrong",
        "1 if this node's clock is too far off for it to be the leader",
        int(stats["clock"] == "far"),
    )
    replicas = stats["replicas"]
    yield Counter("tq_replica_comparisons", "Outcomes of log entries compared with other nodes", replicas["compared"])
    yield Gauge("tq_replicas_disagreeing", "Members whose state differs from this node's", replicas["disagreeing"])
    yield Gauge("tq_replicas_corrupt", "Members that report corrupt data, including this node", replicas["corrupt"])
    relayed = Gauge(
        "tq_relayed_connections",
        "Client connections relayed to the leader (outgoing) or from other nodes (incoming)",
        labels=["direction"],
    )
    for direction, count in stats["relay"].items():
        relayed.add_metric([direction], count)
    yield relayed
    reachable = Gauge("tq_raft_peer_reachable", "1 if this node can send messages to the peer", labels=["peer"])
    waiting = Gauge("tq_raft_peer_waiting_bytes", "Bytes queued for the peer and not yet sent", labels=["peer"])
    dropped = Counter(
        "tq_raft_peer_dropped", "Messages to the peer dropped because the send queue was full", labels=["peer"]
    )
    refused = Gauge("tq_raft_peer_refused", "1 if this node is rejecting the peer's connections", labels=["peer"])
    for peer, peer_stats in stats["peers"].items():
        refused.add_metric([peer], int(peer_stats["refused"] is not None))
        if "reachable" in peer_stats:  # Otherwise the peer is not a member.
            reachable.add_metric([peer], int(peer_stats["reachable"]))
            waiting.add_metric([peer], peer_stats["waiting_bytes"])
            dropped.add_metric([peer], peer_stats["dropped"])
    yield from (reachable, waiting, dropped, refused)
