"""Code that several benchmarks share. It imports no benchmark."""
