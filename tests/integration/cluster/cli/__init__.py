"""The ``tq`` command, and its installation on each platform."""
