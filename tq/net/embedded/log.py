"""The logger of embedded mode."""

import logging


def get_log() -> logging.Logger:
    """Call this for each line. A logger that an import had created would be disabled by the host's ``dictConfig``."""
    return logging.getLogger("tq.embedded")
