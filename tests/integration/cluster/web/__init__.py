"""The HTTP API, the gRPC API and the web UI."""
