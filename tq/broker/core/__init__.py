"""Building blocks for all broker layers: connections, request context and timers."""
