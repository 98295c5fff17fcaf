"""Code that several packages share, and that needs no task or protocol type.

There is no entry point, so start with the module that is named after your subject.
"""
