"""What settings and apps both need to know about a program's types: annotations, pydantic models, and fidelity."""
