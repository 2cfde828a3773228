"""The gRPC server, its interceptors, and channels to other nodes."""
