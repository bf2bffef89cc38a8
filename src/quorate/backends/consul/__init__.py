"""The backend for Consul, over its HTTP interface."""
