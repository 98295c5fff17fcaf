"""Identifies the members of unions in the values that ``JsonCodec`` writes.

An untagged value can change its class if the reader's union differs from the writer's, as after a deploy. A
dataclass, attrs class or model is therefore identified by its own ``Literal`` field if the union's classes differ in
one, because that survives a renaming. Otherwise it gets the tag that ``unions`` gives an ambiguous value.
Other members are tagged only if they share their ``family`` with a user's class, as in
``list[A] | list[B]`` or ``A | dict``.

Untagged data is read by the rules of ``unions``, so that stored values and those of other clients keep their meaning.
"""

import re
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Final

from tq.serialization.converters import ClassConverter, Converter, ForwardConverter
from tq.serialization.tags import TAG_PREFIX, is_name_of, tagged_member, unknown_member_error
from tq.serialization.unions import UnionConverter

_ADDRESS: Final = re.compile("0x[0-9a-fA-F]+>")  # As in the `repr` of a validator's function.


class TaggingUnionConverter(UnionConverter):
    """The converter for a union in a value, as opposed to a key.

    ``members`` includes the members of nested unions instead of those unions. ``nested`` has the unions themselves,
    because a value that was written without the option may be tagged with their names.
    """

    def __init__(self, union: Any, members: Mapping[str, Converter], nested: Mapping[str, Converter]) -> None:
        super().__init__(union, members)
        self._nested = nested

    def _tag_if_ambiguous(self, name: str, data: Any, restored: Any) -> Any:
        if name in self._classes:
            is_identified = any(self._classes[name].has_received(restored, field) for field in self._discriminators)
        else:
            is_identified = name not in self._confusable
        return super()._tag_if_ambiguous(name, data, restored) if is_identified else {TAG_PREFIX + name: data}

    def _read(self, data: Any) -> Any:
        name = tagged_member(data)
        if name is None or name in self._members:
            return super()._read(data)
        namesakes = (each for each in self._classes.values() if is_name_of(name, each.name))
        converter = self._nested.get(name) or next(namesakes, None) or self._find_renamed(data[TAG_PREFIX + name])
        if converter is not None:
            return converter.from_json(data[TAG_PREFIX + name])
        if self.has_user_class:
            raise unknown_member_error(name, self._union_name)
        return super()._read(data)

    def _find_renamed(self, data: Any) -> Converter | None:
        """Return the class of a value whose tag is unknown, if its ``Literal`` field identifies one."""
        classes = self._classes.values()
        return next(
            (each for field in self._wide_discriminators for each in classes if each.is_named_by(data, field)), None
        )

    @cached_property
    def _wide_discriminators(self) -> list[str]:
        """The ``Literal`` fields that tell the classes apart, although one class allows several values.

        The writer ignores such fields, and tags the classes. In a union that needs no tags, an unknown tag is rejected,
        because it shows that the fields of the writer's classes did not differ.
        """
        return [] if self._discriminators else _distinct_fields([each.choices for each in self._classes.values()])

    @cached_property
    def _classes(self) -> dict[str, ClassConverter]:
        return _class_members(self._members)

    @cached_property
    def _discriminators(self) -> list[str]:
        """The ``Literal`` fields that have a different value in each of the classes."""
        return _distinct_fields(
            [{name: [value] for name, value in each.literals.items()} for each in self._classes.values()]
        )

    @cached_property
    def _confusable(self) -> set[str]:
        """The members that share their family with another member, if a user's class is involved.

        A name with a memory address is left out, because no other process could read it as a tag.
        """
        members = {name: _resolve(each) for name, each in self._members.items()}
        return {
            name
            for name, member in members.items()
            for other_name, other in members.items()
            if name != other_name
            and not _ADDRESS.search(name)
            and member.family is not None
            and member.family is other.family
            and (member.has_user_class or other.has_user_class)
        }


def _class_members(members: Mapping[str, Converter]) -> dict[str, ClassConverter]:
    return {name: each for name, member in members.items() if isinstance(each := _resolve(member), ClassConverter)}


def _resolve(converter: Converter) -> Converter:
    """Return the converter of a recursive type, which is known only after the whole type has been built."""
    if isinstance(converter, ForwardConverter) and converter.target is not converter:
        return _resolve(converter.target)
    return converter


def _distinct_fields(choices: Sequence[Mapping[str, Sequence[Any]]]) -> list[str]:
    """Return the fields that every class has, and for which no two classes allow the same value."""
    shared = [name for each in choices[:1] for name in each if all(name in other for other in choices)]
    values = {name: [value for each in choices for value in set(each[name])] for name in shared}
    return [name for name in shared if len(set(values[name])) == len(values[name])]
