"""What other tasks returned, made into what a function declares: for its arguments, and for its own result where it
has returned a workflow.

A result is read by the codec of who takes it, as the declared type says. Those of a group are a list, and whatever the
declared type makes of one (``listing.py``). Where a task failed its error stands, if the type has room for one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from tq.app.serialization.codecs import Codec
from tq.app.serialization.list_types import Listing, is_open, listings
from tq.app.serialization.typed_json import bare
from tq.app.serialization.unions import is_union, members
from tq.errors import InvalidRequest, RemoteError
from tq.worker.attempts.inputs import Inputs, Lists, Parent, Rows

Found = Parent | list[Any]
"""Of one call: a list of the same, if that was a group."""


def found_in(inputs: Inputs, pages: Iterable[Rows]) -> Iterator[Found]:
    """Of the rows of a group, one for each of its calls."""
    lists = Lists(lambda row, _depth: inputs.parent(row))
    for rows in pages:
        yield from lists.add(rows)
    yield from lists.end()


class Gathering:
    """For one codec. Raises InvalidRequest for what does not fit, without the name of who gets it."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._listings: dict[int, tuple[Any, list[Listing]]] = {}  # codecs keep things by a type's id, so it stays

    def value(self, found: Found, hint: Any) -> Any:
        """Of one task, or of a group."""
        if isinstance(found, Parent):
            if found.error is None or not _has_room(hint):
                return self._result(found, hint)
            return found.error
        refusal = InvalidRequest("receives the results of a group, but is not declared as a list")
        for one in self.listings(hint):
            try:
                return self._list(found, one)
            except InvalidRequest as error:
                refusal = error
        raise refusal

    def item(self, found: Found, hint: Any) -> Any:
        """Of a group: an error stands whatever is declared, as ``failed="keep"`` says."""
        return found.error if isinstance(found, Parent) and found.error is not None else self.value(found, hint)

    def listings(self, hint: Any) -> list[Listing]:
        known = self._listings.get(id(hint))
        if known is None:
            known = self._listings[id(hint)] = hint, listings(hint)
        return known[1]

    def _list(self, found: list[Found], listing: Listing) -> Any:
        if listing.has_places and len(found) != len(listing.parts):
            raise InvalidRequest(f"is declared with {len(listing.parts)} items, but the group has {len(found)} results")
        values = [self.item(one, hint) for one, hint in zip(found, listing.types(len(found)), strict=True)]
        try:
            return listing.made(values)
        except (TypeError, ValueError) as error:  # what cannot be in a set; what a model of the user's says
            raise InvalidRequest(f"cannot be built from the group's results: {error}") from error

    def _result(self, parent: Parent, hint: Any) -> Any:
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


def _has_room(hint: Any) -> bool:
    """For an error."""
    hint = bare(hint)
    return is_open(hint) or hint is RemoteError or (is_union(hint) and any(map(_has_room, members(hint))))
