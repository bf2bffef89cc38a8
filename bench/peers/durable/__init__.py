"""The systems of workflows.py. Each module has `serve`, which starts its servers and yields a System."""
