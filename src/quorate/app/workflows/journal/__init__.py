"""How a run is stored, read and erased."""
