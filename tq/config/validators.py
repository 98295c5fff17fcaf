"""The validators of single settings."""

import ipaddress
import re
from typing import Any

import attrs

from tq import limits
from tq.config.addresses import describe_invalid_host, describe_invalid_origin, is_host, parse_address, split_commas

HTTP_AUTO = "auto"


class Between:
    """An attrs validator for an integer from ``low`` to ``high``, inclusive."""

    def __init__(self, low: int, high: int) -> None:
        self.low = low
        self.high = high

    def __call__(self, _instance: object, attribute: attrs.Attribute[Any], value: int) -> None:
        if not self.low <= value <= self.high:
            raise ValueError(f"{attribute.name} = {value}: must be between {self.low:,} and {self.high:,}")


def validate_name(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    if not value.strip() or len(value) > limits.NAME_CHARS_MAX:
        raise ValueError(f'{attribute.name} = "{value}": must have 1 to {limits.NAME_CHARS_MAX} characters')


def validate_directory(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    if not value.strip():
        raise ValueError(f'{attribute.name} = "{value}": must be the path of a directory')


def validate_path_prefix(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    if value and not re.fullmatch(r"(/[A-Za-z0-9._~-]+)+", value):
        raise ValueError(
            f'{attribute.name} = "{value}": must be a URL path that starts with a slash and does not end with one, '
            'such as "/tq"'
        )


def validate_optional_url(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    if value and not (re.match(r"https?://[^/\s]", value) and value.isprintable() and " " not in value):
        raise ValueError(f'{attribute.name} = "{value}": must be a URL that starts with https:// or http://')


def validate_address(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    parse_address(attribute.name, value)


def validate_optional_address(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    if value:
        parse_address(attribute.name, value)


def validate_http_address(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    if value not in ("", HTTP_AUTO):
        parse_address(attribute.name, value)


def validate_hosts(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    for name in split_commas(value):
        if not is_host(name):
            raise ValueError(f"{attribute.name}: {describe_invalid_host(name)}")


def validate_origins(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    for origin in split_commas(value):
        if not re.fullmatch(r"https?://[^/\s?#@]+", origin):
            raise ValueError(f"{attribute.name}: {describe_invalid_origin(origin)}")


def validate_networks(_instance: object, attribute: attrs.Attribute[Any], value: str) -> None:
    for network in split_commas(value):
        try:
            ipaddress.ip_network(network)
        except ValueError as error:
            raise ValueError(
                f'{attribute.name}: {error}. Use IP addresses or networks, such as "10.0.0.7" or "10.0.0.0/8"'
            ) from None
