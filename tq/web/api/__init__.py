"""The HTTP and gRPC APIs."""
