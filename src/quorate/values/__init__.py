"""What settings, replicated objects and apps need to know about a program's types, and about what decoding changes."""
