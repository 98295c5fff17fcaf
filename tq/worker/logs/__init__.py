"""The lines that tasks log. Start with ``capture.py``, which all kinds of worker share."""
