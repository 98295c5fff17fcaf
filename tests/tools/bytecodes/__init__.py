"""Counts the bytecode instructions that one task costs each of tq's processes."""
