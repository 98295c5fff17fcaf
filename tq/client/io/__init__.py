"""The drivers that connect the client's core to sockets, threads and event loops."""
