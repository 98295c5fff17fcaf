"""The checks on the documents' ledger lines (see documents.py) after all work has finished. The rules are:

exceeded  The steps whose results were stored overlap no more than their concurrency limits allow. Other runs of a
          step may overlap, because they can outlast their leases.
slot      No limit counts a running or waiting task at the end.
batch     A document completes unless it was cancelled, with the outcome of its own item.
hook      The hook of each document ran, and saw its final state.
value     A value is that of the last attempt that set it, and a replay does not publish it again.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import attrs

from tq import Client
from tq.limits import FENCE_ORDINALS
from tq.sim.checkers.history import Violation

PARSER_SLOTS = TENANT_SLOTS = 1
GOOD, BAD, POISON = "good", "bad", "poison"
"""The last word of a document. A bad item fails alone, and a poisonous one makes its whole batch fail."""
Line = Mapping[str, Any]


@attrs.frozen
class End:
    """A document's final state and result, and the ``(version, value)`` of each stored value."""

    state: str
    result: list[Any] | None
    values: dict[str, tuple[int, Any]]


def read_ends(client: Client, lines: Iterable[Line]) -> dict[str, End]:
    """Return the end of each submitted document."""
    ends = {}
    for line in lines:
        if line["what"] == "submitted":
            info, stored = client.get(line["id"]), client.task_values(line["id"]).values
            values = {name: (value.version, json.loads(value.data)) for name, value in stored.items()}
            ends[line["document"]] = End(info.state, info.result and json.loads(info.result), values)
    return ends


def without_hook(lines: Sequence[Line]) -> set[str]:
    """Return the submitted documents whose hook has not run."""
    submitted, finished = [
        {line["document"] for line in lines if line["what"] == what} for what in ("submitted", "finished")
    ]
    return submitted - finished


def check_slots(client: Client) -> Iterator[Violation]:
    for limit in client.limits():
        if limit.running or limit.waiting:
            yield Violation("slot", limit.name, f"{limit.running} running and {limit.waiting} waiting at the end")


def check(lines: Sequence[Line], ends: Mapping[str, End]) -> Iterator[Violation]:
    by_document = defaultdict(list)
    for line in lines:
        by_document[line.get("document")].append(line)
    for document, end in ends.items():
        own = by_document[document]
        seen_states = {line["state"] for line in own if line["what"] == "finished"}
        if seen_states != {end.state}:
            yield Violation("hook", document, f"it is {end.state}, and its hook saw {sorted(seen_states)}")
        if end.result is not None:
            yield from _check_result(document, end)
        elif end.state != "cancelled" or not any(line["what"] == "cancelling" for line in own):
            yield Violation("batch", document, f"it is {end.state}")
    yield from _check_overlaps(lines, ends)


def _check_result(document: str, end: End) -> Iterator[Violation]:
    parse_fence, vector, store_fence = end.result
    if vector != (f"vector of {document}" if document.endswith(GOOD) else None):
        yield Violation("batch", document, f"its item had the outcome {vector!r}")
    if end.values.keys() != {"opened", "writer"} or end.values["writer"][1] != store_fence:
        yield Violation("value", document, f"its values are {end.values}, but fence {store_fence} wrote last")
    elif parse_fence < store_fence and end.values["opened"][0] > store_fence // FENCE_ORDINALS:
        yield Violation("value", document, f"fence {store_fence} published a value that was set before {parse_fence}")


def _check_overlaps(lines: Sequence[Line], ends: Mapping[str, End]) -> Iterator[Violation]:
    tenants = {line["document"]: line["tenant"] for line in lines if line["what"] == "submitted"}
    stored = {
        (document, name, fence)
        for document, end in ends.items()
        if end.result is not None
        for name, fence in (("parse", end.result[0]), ("store", end.result[2]))
    }
    in_use: Counter[str] = Counter()
    for line in lines:
        if line["what"] not in ("entered", "left") or (line["document"], line["step"], line["fence"]) not in stored:
            continue
        bounds = {tenants[line["document"]]: TENANT_SLOTS} | (
            {"parsers": PARSER_SLOTS} if line["step"] == "parse" else {}
        )
        for limit, slots in bounds.items():
            in_use[limit] += 1 if line["what"] == "entered" else -1
            if in_use[limit] > slots:
                yield Violation("exceeded", line["document"], f"{in_use[limit]} steps hold a slot of {limit}")
