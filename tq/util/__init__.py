"""Helpers that depend only on the standard library and on tq's limits.

There is no entry point, so start with the module that is named after your subject.
"""
