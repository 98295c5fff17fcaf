"""The authenticated connections between nodes.

Start with ``peer_table.py``, which tracks them without I/O, and then read ``tcp.py``, which drives it.
"""
