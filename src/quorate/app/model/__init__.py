"""Components, methods, the codec and the context of a call: declarations without I/O."""
