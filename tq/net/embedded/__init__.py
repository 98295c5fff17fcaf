"""The client side of the address ``embedded:/DIRECTORY``, which starts the broker as a command.

Start with ``shared_broker.py``.
"""
