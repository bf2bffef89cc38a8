"""The records that the compiled core reads and builds in place: messages, heads, entries and claims. Pure."""
