"""Request forwarding and the other messages between nodes that are not part of Raft.

Start with ``remote_nodes.py``, which builds most of the components, and then read ``relay.py``.
"""
