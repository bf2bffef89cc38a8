"""Records what happens in a story, for the laws."""
