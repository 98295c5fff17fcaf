"""The message that tells the broker which step sent the partial results that follow it.

Workers publish partial results with PUBLISH, under the task's queue and ID. A source message uses another key, so
brokers and listeners that predate it ignore it. It applies to the task's later messages in the same request.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

SOURCE_KEY_SUFFIX: Final = "/source"
_LAYOUT: Final = struct.Struct(">QQ16s")
_NO_STEP: Final = bytes(16)


class Source(NamedTuple):
    """The step execution that sent a partial result. Later executions of the same step compare as greater.

    Attributes:
        fence: The fencing token of the task's run.
        try_number: Counts the tries of the step within that run.
        step_id: The step's ID, or None for parts that were sent outside any step.
    """

    fence: int
    try_number: int
    step_id: bytes | None

    def encode(self) -> bytes:
        """Pack the run's fencing token, the step's try number and its ID. ``_NO_STEP`` stands for a missing step ID."""
        return _LAYOUT.pack(self.fence, self.try_number, self.step_id or _NO_STEP)

    @classmethod
    def decode(cls, data: bytes) -> Source | None:
        """Parse the result of ``encode``, or return None if it is too short. Later versions may append fields."""
        if len(data) < _LAYOUT.size:
            return None
        fence, try_number, step_id = _LAYOUT.unpack_from(data)
        return cls(fence, try_number, None if step_id == _NO_STEP else step_id)
