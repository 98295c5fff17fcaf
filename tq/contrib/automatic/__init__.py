"""Support for libraries that needs no setup. ``tq/util/libraries.py`` loads each part when it becomes relevant.

These modules never import their library, so they work with any version of it, and in a process that has not configured
it. The integrations that an application sets up itself are in the other packages of ``tq.contrib``.

Start with ``django_hooks.py``.
"""
