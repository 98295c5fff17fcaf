"""Task calls: a function's definition, a call's arguments, options and identity, and the submission of calls.

Start with ``definition.py``, and then read ``submit.py``. Both the app and durable execution build on this package.
"""
