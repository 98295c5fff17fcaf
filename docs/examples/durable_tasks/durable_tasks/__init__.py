"""Examples of durable execution: an order saga, an agent and a nightly import."""
