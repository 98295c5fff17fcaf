"""Models of Pydantic, which write and read JSON themselves. It is never imported
here: who has a model has it already."""

from __future__ import annotations

import json
import sys
from typing import Any, Final

from tq.app.serialization.json_values import ConversionError

_DUMP_OPTIONS: Final = [
    {"by_alias": by_alias, "exclude_unset": exclude_unset}
    for exclude_unset in (True, False)
    for by_alias in (True, False)
]
"""What is tried, in order, until it reads back as it was: a model knows which of its fields were set, and may have one
name for reading and another for writing."""


def is_model(kind: Any) -> bool:
    """Of version 2 or later. Their base has no fields of its own, so it can stand for none of them."""
    pydantic: Any = sys.modules.get("pydantic")
    base = getattr(pydantic, "BaseModel", None)
    return (
        base is not None
        and isinstance(kind, type)
        and issubclass(kind, base)
        and kind is not base
        and hasattr(kind, "model_dump")
    )


def root_model_type(kind: Any) -> Any:
    """The type that a ``RootModel`` stands for; None: it is none."""
    return (
        kind.model_fields["root"].annotation
        if is_model(kind) and "root" in kind.model_fields and kind.__pydantic_root_model__
        else None
    )


def iter_dumps(model: Any) -> Any:
    """Plain values that may stand for it, the best first. Raises Unfit."""
    for options in _DUMP_OPTIONS:
        try:
            plain = model.model_dump(mode="json", round_trip=True, warnings=False, **options)
        except ValueError as error:
            why = f"Pydantic cannot serialize the model as JSON ({error}). For bytes fields, set `ser_json_bytes` and `val_json_bytes` to 'base64' in its `model_config`"
            raise ConversionError(why) from error
        yield plain


def load_model(kind: Any, plain: Any) -> Any:
    """Raises ValidationError, a ValueError."""
    text = json.dumps(plain)
    if "by_name" in kind.model_validate_json.__kwdefaults__:  # since 2.11
        return kind.model_validate_json(text, by_alias=True, by_name=True)
    return kind.model_validate_json(text)


def model_contents(model: Any) -> dict[str, Any]:
    """All that it holds, by name."""
    names = [*type(model).model_fields, "model_extra", "__pydantic_private__"]
    return {name: getattr(model, name, None) for name in names}
