"""The broker of an embedded queue. ``tq/system/queue_directory.py`` describes how it is started and stopped."""
