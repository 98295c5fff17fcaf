"""Checks the options that have only one value. They select nothing, and programs may omit them."""

from typing import Final

from tq.errors import InvalidRequest

EDITION: Final = 2027


def check_fixed_option(name: str, value: object, accepted: object = True) -> None:
    """Raise ``InvalidRequest`` unless the option has the value that describes how tq behaves, or is None."""
    if value is not None and (type(value) is not type(accepted) or value != accepted):
        raise InvalidRequest(
            f"`{name}={value!r}` is not supported, because tq always behaves as it does with `{name}={accepted!r}`. "
            f"Remove the option. If the app has run with another value, first switch it to edition {EDITION} on tq "
            '0.14.0, as the manual\'s page "Upgrading" describes',
            detail={"field": name},
        )
