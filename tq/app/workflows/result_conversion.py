"""What other tasks returned, made into what a function declares: for its arguments, and for its own result where it
has returned a workflow.

A result is read by the codec of who takes it, as the declared type says. Those of a group are a list, and whatever the
declared type makes of one (``listing.py``). Where a task failed its error stands, if the type has room for one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from tq.app.serialization.codecs import Codec
from tq.app.serialization.list_types import ListShape, find_list_shapes, is_untyped
from tq.app.serialization.typed_json import unwrap_hint
from tq.app.serialization.unions import is_union, union_members
from tq.errors import InvalidRequest, RemoteError
from tq.worker.attempts.inputs import GroupAssembler, Inputs, Parent, Rows

MemberResult = Parent | list[Any]
"""Of one call: a list of the same, if that was a group."""


def iter_member_results(inputs: Inputs, pages: Iterable[Rows]) -> Iterator[MemberResult]:
    """Of the rows of a group, one for each of its calls."""
    lists = GroupAssembler(lambda row, _depth: inputs.parse_parent(row))
    for rows in pages:
        yield from lists.add(rows)
    yield from lists.finish()


class ResultConverter:
    """For one codec. Raises InvalidRequest for what does not fit, without the name of who gets it."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._list_shapes: dict[int, tuple[Any, list[ListShape]]] = {}  # codecs keep things by a type's id, so it stays

    def convert(self, found: MemberResult, hint: Any) -> Any:
        """Of one task, or of a group."""
        if isinstance(found, Parent):
            if found.error is None or not _accepts_error(hint):
                return self._decode_result(found, hint)
            return found.error
        refusal = InvalidRequest("receives the results of a group, but is not declared as a list")
        for one in self.list_shapes(hint):
            try:
                return self._convert_list(found, one)
            except InvalidRequest as error:
                refusal = error
        raise refusal

    def convert_member(self, found: MemberResult, hint: Any) -> Any:
        """Of a group: an error stands whatever is declared, as ``failed="keep"`` says."""
        return found.error if isinstance(found, Parent) and found.error is not None else self.convert(found, hint)

    def list_shapes(self, hint: Any) -> list[ListShape]:
        known = self._list_shapes.get(id(hint))
        if known is None:
            known = self._list_shapes[id(hint)] = hint, find_list_shapes(hint)
        return known[1]

    def _convert_list(self, found: list[MemberResult], listing: ListShape) -> Any:
        if listing.is_fixed_length and len(found) != len(listing.item_types):
            raise InvalidRequest(
                f"is declared with {len(listing.item_types)} items, but the group has {len(found)} results"
            )
        values = [
            self.convert_member(one, hint) for one, hint in zip(found, listing.types_for(len(found)), strict=True)
        ]
        try:
            return listing.factory(values)
        except (TypeError, ValueError) as error:  # what cannot be in a set; what a model of the user's says
            raise InvalidRequest(f"cannot be built from the group's results: {error}") from error

    def _decode_result(self, parent: Parent, hint: Any) -> Any:
        name = f"needs the result of task {parent.id}"
        if parent.result is None:
            why = "is no longer retained" if parent.error is None else f"is {parent.state}: {parent.error}"
            raise InvalidRequest(f"{name}, which {why}")
        if not parent.result and not parent.content_type:
            return None
        try:
            return self._codec.decode(parent.result, parent.content_type, hint)
        except InvalidRequest as error:
            raise InvalidRequest(f"{name}, which cannot be deserialized: {error.message}") from error


def _accepts_error(hint: Any) -> bool:
    """For an error."""
    hint = unwrap_hint(hint)
    return is_untyped(hint) or hint is RemoteError or (is_union(hint) and any(map(_accepts_error, union_members(hint))))
