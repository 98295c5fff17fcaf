"""Ties each program that a task starts to its attempt, in every worker and child process.

A program stays in its worker's process group. In a group of its own, it could neither read from the terminal nor start
a session. A mark identifies it instead (``marks.py``), and a witness reports the signals that it has received together
with its worker (``witness.py``).
"""
