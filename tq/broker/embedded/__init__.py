"""The broker of an embedded queue. Start with ``main.py``.

``tq/util/queue_directory.py`` describes how it is started and stopped.
"""
