"""Serializes arguments and results according to their type hints.

Start with ``codecs.py``. ``typed_json.py`` builds the converters that the default codec uses.
"""
