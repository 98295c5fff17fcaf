"""Prometheus metrics, rendered on demand from the statistics that the broker's components already collect.

Metric names are public. Labels are queues, events and problems, which are all bounded, and never task IDs.

The text is rendered on the broker's event loop, and there may be many queues. It is therefore rendered one page of
queues at a time, by the classes below. The registries of prometheus_client were rejected because they took ten times as
long.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any, Final

from tq.model.status import HistogramValues, NodeStats

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

Rows = Iterable[Sequence[Any]]
"""Pages of rows. Rendering one page takes about a millisecond."""
_ESCAPED: Final = str.maketrans({"\\": "\\\\", "\n": "\\n", '"': '\\"'})


class Gauge:
    """A metric family, with one line for each combination of label values."""

    KIND = "gauge"

    def __init__(self, name: str, text: str, value: float | None = None, *, labels: Sequence[str] = ()) -> None:
        """``text`` is the help text. ``value`` is the only sample of a metric that has no labels."""
        self.name = name
        self.lines = [f"# HELP {name} {text}\n# TYPE {name} {self.KIND}\n"]
        placeholders = ",".join([f'{label}="%s"' for label in labels])
        self._line = f"{name}{{{placeholders}}} %s\n"
        if value is not None:
            self.lines.append(f"{name} {float(value)}\n")

    def add(self, values: Sequence[str], number: float) -> None:
        """Add a sample with these label ``values``."""
        self.lines.append(self._line % (*[value.translate(_ESCAPED) for value in values], float(number)))


class Counter(Gauge):
    KIND = "counter"

    def __init__(self, name: str, text: str, value: float | None = None, *, labels: Sequence[str] = ()) -> None:
        super().__init__(f"{name}_total", text, value, labels=labels)


class Histogram(Gauge):
    KIND = "histogram"

    def __init__(self, name: str, text: str, histogram: HistogramValues) -> None:
        """``histogram`` has the form that ``tq/broker/core/histogram.py`` produces."""
        super().__init__(name, text)
        self.lines += [
            f'{name}_bucket{{le="{bound or "+Inf"}"}} {float(count)}\n' for bound, count in histogram["buckets"]
        ]
        self.lines.append(f"{name}_count {float(histogram['count'])}\n{name}_sum {histogram['sum']}\n")


def render(
    stats: NodeStats | None, events: Rows, queues: Rows, problems: Mapping[str, int], may_fail: int | None
) -> Generator[None, None, bytes]:
    """Return the text that Prometheus scrapes. This generator yields after each page, so that the event loop can run.

    Args:
        stats: The node's statistics, as in a STATS response. If None, the node's metrics are omitted.
        events: Pages of ``[queue, event, count]``.
        queues: Pages of queues, as in a QUEUES response.
        problems: The number of problems by code.
        may_fail: How many more node failures the cluster tolerates, or None until all nodes have reported.
    """
    parts: list[str] = []
    for pages, build_families in ((events, _event_metrics), (queues, _queue_metrics)):
        # Prometheus requires each metric family's lines to be contiguous. An empty page yields only the HELP and TYPE
        # headers, so every family is listed even if there are no queues.
        lines_by_name = {family.name: family.lines for family in build_families(())}
        for page in pages:
            for family in build_families(page):
                lines_by_name[family.name] += family.lines[1:]  # The first line is the header.
            yield
        parts += [line for lines in lines_by_name.values() for line in lines]
    if stats is not None:
        for families in (_lease_metrics, _latency_metrics, _node_metrics, _listener_metrics, _peer_metrics):
            parts += [line for family in families(stats) for line in family.lines]
    parts += _problem_metrics(problems).lines
    if may_fail is not None:
        parts += Gauge(
            "tq_nodes_may_fail", "Number of further node failures that the cluster tolerates", may_fail
        ).lines
    yield
    return "".join(parts).encode("utf-8")


def _problem_metrics(counts: Mapping[str, int]) -> Gauge:
    gauge = Gauge(
        "tq_problems",
        "Problems that tq doctor reports. Only the leader reports problems with workers",
        labels=["code"],
    )
    for code, count in counts.items():
        gauge.add([code], count)
    return gauge


def _event_metrics(rows: Sequence[Any]) -> Iterable[Gauge]:
    total = Counter("tq_tasks", "Task state changes, by queue and event", labels=["queue", "event"])
    for queue, event, count in rows:
        total.add([queue, event], count)
    yield total


def _queue_metrics(queues: Sequence[Any]) -> Iterable[Gauge]:
    pending = Gauge("tq_tasks_pending", "Tasks ready to run", labels=["queue", "band"])
    running = Gauge("tq_tasks_running", "Tasks that are leased to a worker", labels=["queue"])
    scheduled = Gauge("tq_tasks_scheduled", "Tasks that are scheduled to run later", labels=["queue"])
    diverged = Gauge("tq_tasks_paused", "Durable tasks whose code does not match their step history", labels=["queue"])
    oldest = Gauge("tq_queue_oldest_ready_seconds", "Age of the task that has been ready longest", labels=["queue"])
    paused = Gauge("tq_queue_paused", "1 if the queue is paused", labels=["queue"])
    bound = Gauge("tq_queue_max_length", "Maximum queue length, if one is set", labels=["queue"])
    for queue in queues:
        name = queue["name"]
        for band, count in queue["pending"].items():
            pending.add([name, band], count)
        running.add([name], queue["running"])
        scheduled.add([name], queue["scheduled"])
        diverged.add([name], queue["diverged"])
        oldest.add([name], queue["oldest_ready_age_ms"] / 1000)
        settings = queue["settings"]
        paused.add([name], int(settings["paused"] is not None))
        if settings["max_length"] is not None:
            bound.add([name], settings["max_length"])
    yield from (pending, running, scheduled, diverged, oldest, paused, bound)


def _lease_metrics(stats: NodeStats) -> Iterable[Gauge]:
    yield Counter("tq_leases_expired", "Leases that expired", stats["leases_expired"])
    yield Counter("tq_stale_results", "Outcomes rejected because of a stale fencing token", stats["stale_results"])


def _node_metrics(stats: NodeStats) -> Iterable[Gauge]:
    raft, applier, store, proposer = stats["raft"], stats["applier"], stats["store"], stats["proposer"]
    names = Gauge("tq_names", "Queue names or task type names in use. The limit is 65,536 of each", labels=["kind"])
    for kind, count in stats["names"].items():
        names.add([kind], count)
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
        "tq_raft_checkpointed_index", "Highest log index that the store has synced to disk", applier["checkpointed_index"]
    )  # fmt: skip
    yield Gauge("tq_raft_fsync_seconds", "p99 duration of recent journal syncs", raft["sync_p99_ms"] / 1000)
    yield Gauge(
        "tq_checkpoint_seconds", "Duration of the last store checkpoint", applier["checkpoint_last_ms"] / 1000
    )  # fmt: skip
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


def _listener_metrics(stats: NodeStats) -> Iterable[Gauge]:
    """Yield the security metrics of the node's listeners: missing TLS, the use of API keys, and certificate expiry.

    The keys of ``stats`` are part of the protocol. The help text of each metric says what its key means.
    """
    listeners = stats["doors"]
    yield Gauge(
        "tq_clients_overheard", "1 if other machines can reach the client listener and it has no TLS", int(listeners.get("is_overheard", 0))
    )  # fmt: skip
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
        ends.add([key], ends_s)
    yield ends


def _latency_metrics(stats: NodeStats) -> Iterable[Gauge]:
    yield Histogram("tq_submit_seconds", "Time from reading a submission to responding", stats["submit_seconds"])
    yield Histogram(
        "tq_claim_wait_seconds",
        "Time from a claim to its response, for claims that received tasks",
        stats["claim_wait_seconds"],
    )


def _peer_metrics(stats: NodeStats) -> Iterable[Gauge]:
    yield Counter(
        "tq_raft_elections", "Elections that this node started", stats["raft"]["terms_begun"]
    )  # fmt: skip
    yield Gauge(
        "tq_clock_offset_seconds", "This node's wall clock minus the median of all nodes' clocks", stats["clock_offset_ms"] / 1000
    )  # fmt: skip
    yield Gauge(
        "tq_clock_is_wrong", "1 if this node's clock is too far off for it to be the leader", int(stats["clock"] == "far")
    )  # fmt: skip
    relayed = Gauge(
        "tq_relayed_connections", "Client connections relayed to the leader (outgoing) or from other nodes (incoming)", labels=["direction"]
    )  # fmt: skip
    for direction, count in stats["relay"].items():
        relayed.add([direction], count)
    yield relayed
    reachable = Gauge("tq_raft_peer_reachable", "1 if this node can send messages to the peer", labels=["peer"])
    waiting = Gauge("tq_raft_peer_waiting_bytes", "Bytes queued for the peer and not yet sent", labels=["peer"])
    dropped = Counter(
        "tq_raft_peer_dropped", "Messages to the peer dropped because the send queue was full", labels=["peer"]
    )
    refused = Gauge("tq_raft_peer_refused", "1 if this node is rejecting the peer's connections", labels=["peer"])
    for peer, peer_stats in stats["peers"].items():
        refused.add([peer], int(peer_stats["refused"] is not None))
        if "reachable" in peer_stats:  # Otherwise the peer is not a member.
            reachable.add([peer], int(peer_stats["reachable"]))
            waiting.add([peer], peer_stats["waiting_bytes"])
            dropped.add([peer], peer_stats["dropped"])
    yield from (reachable, waiting, dropped, refused)
