"""Client operations, written once for the synchronous and asynchronous clients."""
