"""Stores whether each task of a submission was created or a duplicate, so that a replay's handles report the same."""

from __future__ import annotations

from collections.abc import Sequence

from tq.client.models import Submitted
from tq.model.step_record import StepRecord


def pack_duplicates(outcomes: Sequence[Submitted]) -> bytes:
    """Return the ``duplicates`` field of the record that lists the IDs of these outcomes."""
    return bytes(item.outcome == "duplicate" for item in outcomes).rstrip(b"\0")


def read_outcomes(record: StepRecord) -> list[Submitted]:
    """Return the outcome for each ID in a submission's record. It is empty if an earlier release wrote the record."""
    if record.duplicates is None:
        return [Submitted(id, "", None) for id in record.ids]
    flags = record.duplicates.ljust(len(record.ids), b"\0")
    return [
        Submitted(id, "duplicate" if flag else "created", None) for id, flag in zip(record.ids, flags, strict=False)
    ]
