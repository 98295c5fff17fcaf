"""The forms in which ``JsonCodec`` writes values and keys, and a way to switch to the latter."""

from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Final, NamedTuple


class JsonOptions(NamedTuple):
    """The form in which ``JsonCodec`` writes (see ``model_defaults.py`` and ``union_tags.py``)."""

    store_defaults: bool = False
    tag_unions: bool = False


VALUE_FORM: Final = JsonOptions(store_defaults=True, tag_unions=True)
KEY_FORM: Final = JsonOptions()
"""Step keys and child task IDs are hashes of the JSON that these options give, so that JSON must never change."""
KEY_FORM_WITH_DEFAULTS: Final = JsonOptions(store_defaults=True)
FORCED_OPTIONS: Final[ContextVar[JsonOptions | None]] = ContextVar("tq_json_options", default=None)


def force_options(options: JsonOptions) -> AbstractContextManager[object]:
    """Override the options with which every ``JsonCodec`` writes, including one inside a custom codec."""
    return FORCED_OPTIONS.set(options)
