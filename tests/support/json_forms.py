"""Writes values in the forms that earlier releases have stored."""

from tq import JsonCodec
from tq.serialization.json_options import JsonOptions


def json_codec(*, store_defaults: bool = False, tag_unions: bool = False) -> JsonCodec:
    """Return a codec that writes what 0.14.0 wrote with these options. A bare ``App()`` had neither."""
    return JsonCodec._with_form(JsonOptions(store_defaults, tag_unions))
