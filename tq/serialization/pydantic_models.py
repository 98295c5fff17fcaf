"""Support for Pydantic models, which do their own JSON conversion.

This module never imports Pydantic. A program that has a model has already imported it.
"""

import json
import sys
from typing import Any, Literal, get_args, get_origin

from tq.serialization.json_values import ConversionError


def is_model(cls: Any) -> bool:
    """Return whether ``cls`` is a model of Pydantic 2 or later.

    ``BaseModel`` itself has no fields and does not count.
    """
    pydantic: Any = sys.modules.get("pydantic")
    base = getattr(pydantic, "BaseModel", None)
    return (
        base is not None
        and isinstance(cls, type)
        and issubclass(cls, base)
        and cls is not base
        # Models of Pydantic 1 lack this method.
        and hasattr(cls, "model_dump")
    )


def has_fixed_fields(cls: Any) -> bool:
    """Return whether ``cls`` is a model whose fields describe all the JSON that it accepts."""
    if (
        not is_model(cls)
        or not cls.__pydantic_complete__
        or cls.__pydantic_root_model__
        or cls.__pydantic_custom_init__
    ):
        return False
    has_own_schema = any(
        "__get_pydantic_core_schema__" in vars(base)
        for base in cls.__mro__
        if base is not sys.modules["pydantic"].BaseModel
    )
    decorators = cls.__pydantic_decorators__
    validators = [*decorators.model_validators.values(), *decorators.root_validators.values()]
    converts_input = any(validator.info.mode != "after" for validator in validators)
    return not (has_own_schema or converts_input or cls.model_config.get("extra") == "allow")


def root_model_type(cls: Any) -> Any:
    """Return the type that a ``RootModel`` wraps, or None if ``cls`` is not a root model."""
    return (
        cls.model_fields["root"].annotation
        if is_model(cls) and "root" in cls.model_fields and cls.__pydantic_root_model__
        else None
    )


def is_tag(field: Any) -> bool:
    """Return whether a model's field is a ``Literal`` with one value, which can identify a member of a union."""
    return get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1


def literal_fields(cls: Any) -> dict[str, tuple[Any, ...]]:
    """Return the allowed values of each ``Literal`` field that a model serializes, by the field's name."""
    return {
        name: get_args(field.annotation)
        for name, field in cls.model_fields.items()
        if get_origin(field.annotation) is Literal and not field.exclude
    }


def tag_fields(cls: Any) -> dict[str, Any]:
    """Return the only allowed value of each tag that a model serializes, by the field's name."""
    return {name: values[0] for name, values in literal_fields(cls).items() if len(values) == 1}


def dump_model(model: Any, *, by_alias: bool, exclude_unset: bool) -> Any:
    """Return one JSON form of a model. Raises ``ConversionError``."""
    try:
        return model.model_dump(
            mode="json", round_trip=True, warnings=False, by_alias=by_alias, exclude_unset=exclude_unset
        )
    except ValueError as error:
        reason = (
            f"Pydantic cannot serialize the model as JSON ({error}). Convert the value to plain data, "
            "or give its field a serializer. For bytes fields, "
            "set `ser_json_bytes` and `val_json_bytes` to 'base64' in its `model_config`"
        )
        raise ConversionError(reason) from error


def load_model(cls: Any, data: Any) -> Any:
    """Build a model from a JSON value. Raises Pydantic's ``ValidationError``, which is a ``ValueError``."""
    text = _to_text(data)
    if "by_name" in (cls.model_validate_json.__kwdefaults__ or ()):  # Pydantic 2.11 added this parameter.
        # Accept each field under its alias or its own name, because the data may have been written with either.
        return cls.model_validate_json(text, by_alias=True, by_name=True)
    return cls.model_validate_json(text)


def _to_text(data: Any) -> str:
    try:
        text: bytes = sys.modules["pydantic_core"].to_json(data)  # This is four times as fast as `json.dumps`.
    except ValueError:  # The data is deeply nested or has an unpaired surrogate, which the model then reports.
        return json.dumps(data)
    return text.decode()  # A model's own `model_validate_json` may accept only a string.


def model_contents(model: Any) -> dict[str, Any]:
    """Return a model's fields, extra fields and private attributes by name, for comparing two models."""
    names = [*type(model).model_fields, "model_extra", "__pydantic_private__"]
    return {name: getattr(model, name, None) for name in names}
