"""The task headers that carry a trace, which differ between two submissions of the same call.

Content hashes depend on ``without_trace`` from TRACE_HEADERS_FORMAT on, so its result must never change.
"""

from collections.abc import Collection, Mapping
from typing import Final

from tq.model.task_spec import Spec

TRACE_HEADERS: Final = frozenset({"traceparent", "tracestate", "sentry-trace"})
BAGGAGE: Final = "baggage"
"""A list of ``key=value`` members. Only Sentry's belong to the trace, and any other may identify a tenant."""
_SENTRY_PREFIX: Final = "sentry-"


def without_trace(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers without the trace headers and Sentry's members of ``baggage``, in their original order."""
    kept = {name: value for name, value in headers.items() if name not in TRACE_HEADERS}
    if BAGGAGE in kept:
        kept[BAGGAGE] = _own_baggage(kept)
        if not kept[BAGGAGE]:
            del kept[BAGGAGE]
    return kept


def spec_without_trace(spec: Spec) -> Spec:
    """Return a task with the headers that ``without_trace`` keeps."""
    return spec._replace(headers=tuple(without_trace(dict(spec.headers)).items())) if spec.headers else spec


def as_repeat_of(spec: Spec, existing: Mapping[str, str], volatile: Collection[str] = ()) -> Spec:
    """Return a task whose trace and ``volatile`` headers are taken from an earlier task's ``existing`` ones."""
    headers, names = dict(spec.headers), TRACE_HEADERS.union(volatile)
    if _own_baggage(headers) == _own_baggage(existing):
        names |= {BAGGAGE}
    pairs = [pair for pair in spec.headers if pair[0] not in names]
    pairs += [pair for pair in existing.items() if pair[0] in names]
    return spec._replace(headers=tuple(sorted(pairs)))


def _own_baggage(headers: Mapping[str, str]) -> str:
    members = [member.strip(" \t") for member in headers.get(BAGGAGE, "").split(",")]
    return ",".join([member for member in members if member and not member.startswith(_SENTRY_PREFIX)])
