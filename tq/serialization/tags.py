"""Tagged objects, such as ``{"tq:Order": value}``, which represent a value that JSON lacks or would confuse."""

from typing import Any, Final

from tq.serialization.json_values import ConversionError

TAG_PREFIX: Final = "tq:"
ENTRIES_TAG: Final = TAG_PREFIX + "entries"
DAYS_TAG: Final = TAG_PREFIX + "days"
ERROR_TAG: Final = TAG_PREFIX + "error"
SENTINEL_TAG: Final = TAG_PREFIX + "sentinel"
DEFAULT_TAG: Final = TAG_PREFIX + "default"
_VALUE_TAGS: Final = frozenset({DEFAULT_TAG, ENTRIES_TAG, DAYS_TAG, ERROR_TAG, SENTINEL_TAG})


def tagged_member(data: Any) -> str | None:
    """Return the name of the union member with which a JSON value is tagged, or None."""
    if data.__class__ is not dict or len(data) != 1:
        return None
    [key] = data
    return key[len(TAG_PREFIX) :] if key.startswith(TAG_PREFIX) and key not in _VALUE_TAGS else None


def is_name_of(member: str, class_name: str) -> bool:
    """Return whether a union member's name refers to a class. Its metadata may differ between two processes."""
    return member == class_name or member.startswith(f"Annotated[{class_name}, ")


def untag(data: Any, class_name: str, *, rejects_others: bool) -> Any:
    """Return the JSON of a class without its tag, which it has if the writer declared a union."""
    member = tagged_member(data)
    if member is not None and is_name_of(member, class_name):
        return data[TAG_PREFIX + member]
    if member is not None and rejects_others:
        raise unknown_member_error(member, class_name)
    return data


def unknown_member_error(member: str, declared: str) -> ConversionError:
    return ConversionError(
        f"the value was sent as {member}, but the declared type is {declared}. Another version of the code may have "
        f"sent it. Keep {member} in the union until no unfinished task has such a value"
    )
