"""The commands of the ``tq`` program."""
