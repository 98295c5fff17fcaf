"""Converts other tasks' results to the types that a function declares.

This applies to arguments, and to the function's own result if it returned a workflow. A group's results become a list
or another declared collection (see ``serialization/list_types``). A failed task is represented by its error if the
declared type allows that.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from tq.attempt.inputs import GroupAssembler, Inputs, Parent, Rows
from tq.errors import InvalidRequest, RemoteError
from tq.serialization.custom_codecs import ResultDecoder
from tq.serialization.dropped_fields import passing_on
from tq.serialization.list_types import ListShape, find_list_shapes, is_untyped
from tq.serialization.typed_json import unwrap_hint
from tq.serialization.unions import is_union, union_members

MemberResult = Parent | list[Any]
"""The outcome of one call: a ``Parent`` for a task, or a nested list for a group."""


def iter_member_results(inputs: Inputs, pages: Iterable[Rows]) -> Iterator[MemberResult]:
    """Yield the outcome of each member of a group, from the ``pages`` in which the broker sends them.

    The broker sends a flat list of rows, even if groups are nested. A member that is a task yields a ``Parent`` with
    its result or error. A member that is itself a group yields a list of its members' outcomes.
    """
    assembler = GroupAssembler(lambda row, _depth: inputs.parse_parent(row))
    for rows in pages:
        yield from assembler.add(rows)
    yield from assembler.finish()


class ResultConverter:
    """Deserializes other tasks' results, and converts them to the types that the receiver declares.

    Its methods raise ``InvalidRequest`` with a message that continues the name of the receiving argument.
    """

    def __init__(self, decoder: ResultDecoder) -> None:
        self.decoder = decoder
        # The cache of `list_shapes`, by the `id` of the type hint. Each value also holds the hint itself, so that
        # Python cannot reuse that `id` for another hint. The codecs' own caches rely on that too.
        self._list_shapes: dict[int, tuple[Any, list[ListShape]]] = {}

    def convert(self, result: MemberResult, hint: Any) -> Any:
        """Convert the outcome of a task (a ``Parent``) or of a group (a list) to the type ``hint``.

        A failed task yields its error if ``hint`` allows that. For a group, a union type can offer several kinds of
        collection (list shapes), and the first that fits is used. Raises ``InvalidRequest`` if the outcome does not
        fit.
        """
        if isinstance(result, Parent):
            if result.error is None or not _accepts_error(hint):
                return self._decode_result(result, hint)
            return result.error
        last_error = _undecodable_error("receives the results of a group, but is not declared as a list")
        for shape in self.list_shapes(hint):
            try:
                return self._convert_list(result, shape)
            except InvalidRequest as error:
                last_error = error
        raise last_error

    def convert_member(self, result: MemberResult, hint: Any) -> Any:
        """Convert the outcome of one group member to the type ``hint``.

        A failed member is present only if the user chose to keep failures (``failed="keep"``). Its error is then
        returned in place of a result, even if ``hint`` does not allow errors.
        """
        return result.error if isinstance(result, Parent) and result.error is not None else self.convert(result, hint)

    def list_shapes(self, hint: Any) -> list[ListShape]:
        """Return the ways to build the type ``hint`` from a list of results. The result is cached."""
        cached = self._list_shapes.get(id(hint))
        if cached is None:
            cached = self._list_shapes[id(hint)] = hint, find_list_shapes(hint)
        return cached[1]

    def _convert_list(self, results: list[MemberResult], shape: ListShape) -> Any:
        if shape.is_fixed_length and len(results) != len(shape.item_types):
            raise InvalidRequest(
                f"is declared with {len(shape.item_types)} items, but the group has {len(results)} results"
            )
        values = [
            self.convert_member(member, hint)
            for member, hint in zip(results, shape.types_for(len(results)), strict=True)
        ]
        try:
            return shape.factory(values)
        except (TypeError, ValueError) as error:  # An item is unhashable, or the user's model rejected the items.
            raise InvalidRequest(f"cannot be built from the group's results: {error}") from error

    def _decode_result(self, parent: Parent, hint: Any) -> Any:
        """Deserialize one task's result. Raises ``InvalidRequest`` if it has none or it does not match ``hint``."""
        prefix = f"needs the result of task {parent.id}"
        if parent.result is None:
            reason = "is no longer retained" if parent.error is None else f"is {parent.state}: {parent.error}"
            raise InvalidRequest(f"{prefix}, which {reason}")
        # A task that returns None may store an empty result without a content type.
        if not parent.result and not parent.content_type:
            return None
        with decoding_result(prefix):
            return self.decoder.decode(parent.result, parent.content_type, hint)


@contextmanager
def decoding_result(prefix: str) -> Iterator[None]:
    """Turn a codec's rejection of another task's result into an error for which ``is_undecodable`` is true."""
    try:
        with passing_on():
            yield
    except OSError:  # The codec may depend on a service, so a retry may help.
        raise
    except Exception as error:  # A custom codec or a validator can raise anything.
        reason = error.message if isinstance(error, InvalidRequest) else f"{type(error).__name__}: {error}"
        raise _undecodable_error(f"{prefix}, which cannot be deserialized: {reason}") from error


def _undecodable_error(message: str) -> InvalidRequest:
    return InvalidRequest(message, detail={"is_undecodable": True})


def is_undecodable(error: BaseException | None) -> bool:
    """Return whether the error or a cause of it rejects a result that exists, so that other code might accept it."""
    return isinstance(error, InvalidRequest) and (error.detail.get("is_undecodable") or is_undecodable(error.__cause__))


@contextmanager
def ignoring_missing_results() -> Iterator[None]:
    """Suppress the conversion errors that do not depend on the code, such as that for an unfinished task."""
    try:
        yield
    except InvalidRequest as error:
        if is_undecodable(error):
            raise


def _accepts_error(hint: Any) -> bool:
    hint = unwrap_hint(hint)
    return is_untyped(hint) or hint is RemoteError or (is_union(hint) and any(map(_accepts_error, union_members(hint))))
