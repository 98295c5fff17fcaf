"""How a worker's registration tells the broker which of its task types unwind (``statemachine/durable/unwinding.py``).

Like the result hashes, this is an entry of ``info``. It has one character for each of the registration's ``types``.
"""

from collections.abc import Container, Mapping, Sequence
from typing import Any, Final

INFO_NAME: Final = "durable"


def to_info(types: Sequence[str], durable: Container[str]) -> dict[str, str]:
    text = "".join(["1" if name in durable else "0" for name in types]).rstrip("0")
    return {INFO_NAME: text} if text else {}


def from_info(types: Sequence[str], info: Mapping[str, Any]) -> list[str]:
    return [name for name, mark in zip(types, str(info.get(INFO_NAME, "")), strict=False) if mark == "1"]
