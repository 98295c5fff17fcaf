"""A module that fails when a child process imports it."""

raise RuntimeError("only the first process may import this")
