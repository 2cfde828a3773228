"""The gRPC stubs, generated from proto/interbank/v1 by `make proto`."""
