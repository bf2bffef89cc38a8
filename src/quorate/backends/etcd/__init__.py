"""The backend for etcd, over its gRPC interface."""
