"""Random programs with nested ``try`` and ``with`` blocks, compared with the same programs as ordinary Python."""
