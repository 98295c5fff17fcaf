"""Request forwarding and other messages between nodes."""
