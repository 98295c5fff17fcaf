"""Counts the problems for ``tq_problems``. It decodes a broker's rows as a client does, to get the same findings."""

from collections import Counter
from collections.abc import Generator, Iterable
from typing import Any, Final

from tq.client import decode
from tq.client.operations.named_limits import decode_limit
from tq.diagnosis.inspection import scan_findings
from tq.diagnosis.rules import CODES
from tq.model.named_limits import LimitView
from tq.model.status import ClusterStatus
from tq.model.views import QueueView, WorkerView

ITEMS_PER_CHUNK: Final = 50


def count_problems(
    status: ClusterStatus,
    queues: Iterable[QueueView],
    workers: Iterable[WorkerView] | None,
    failures: Iterable[dict[str, Any]] | None,
    limits: Iterable[LimitView],
) -> Generator[None, None, dict[str, int]]:
    """Return the number of problems with each code, and yield regularly so that the broker can serve its clients."""
    findings = scan_findings(
        status,
        map(decode.queue_info, queues),
        None if workers is None else list(map(decode.worker_info, workers)),
        None if failures is None else map(decode.failure_group, failures),
        limits=map(decode_limit, limits),
    )
    counts: Counter[str] = Counter()
    for number, finding in enumerate(findings, 1):
        if finding is not None:
            counts[finding.problem.code] += 1
        if number % ITEMS_PER_CHUNK == 0:
            yield
    return {code: counts[code] for code in CODES}
