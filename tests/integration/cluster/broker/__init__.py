"""One real broker and its clients."""
