"""Detects application code in the data volume of tq's broker image.

Compose keeps that volume when it recreates a container, so the code of the first image hides that of all later ones.
"""

from __future__ import annotations

import os
import sys
from typing import Final

from tq.attempt.logger import get_log

DATA_VOLUME: Final = "/var/lib/tq"


def warn_about_code_in_volume(volume: str = DATA_VOLUME) -> None:
    """Log a warning if an imported module's file is in the volume."""
    if not os.path.ismount(volume):
        return
    for module in list(sys.modules.values()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(file, str) and os.path.abspath(file).startswith(os.path.join(volume, "")):
            hint = "build your image on the Dockerfile's `worker` target, or copy your code to /srv/tq."
            get_log().warning("code is in a volume, so a new image may not replace it", file=file, hint=hint)
            return
