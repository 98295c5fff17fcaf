"""Rejects a JSON body that would take far more memory than its size, before it is parsed.

Two bytes of JSON make an array, which takes Python 64 bytes and which the garbage collector visits repeatedly.
"""

import json
from typing import Final

from tq.errors import PayloadTooLarge

CONTAINERS_MAX: Final = 1_000_000
"""The most arrays and objects in one request."""
_CHUNK_CHARS: Final = 65_536


def check_containers(body: bytes) -> None:
    """Raise PayloadTooLarge if a JSON document has more than ``CONTAINERS_MAX`` arrays and objects."""
    if body.count(b"[") + body.count(b"{") <= CONTAINERS_MAX:
        return
    # Brackets inside strings do not count. Without these escapes, every quote starts or ends a string.
    text = body.decode(json.detect_encoding(body), "replace").replace("\\\\", "").replace('\\"', "")
    count = quotes = 0
    for start in range(0, len(text), _CHUNK_CHARS):
        parts = text[start : start + _CHUNK_CHARS].split('"')
        outside_strings = "".join(parts[quotes % 2 :: 2])
        count += outside_strings.count("[") + outside_strings.count("{")
        quotes += len(parts) - 1
    if count > CONTAINERS_MAX:
        raise PayloadTooLarge(
            f"the request body has {count:,} JSON arrays and objects, but the limit is {CONTAINERS_MAX:,}. Send "
            "smaller batches, or send a large payload in `payload_base64`",
            detail={"field": "body", "value": count, "bound": CONTAINERS_MAX},
        )
