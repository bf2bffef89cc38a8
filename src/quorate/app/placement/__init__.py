"""Which worker owns which slot: the table, plans, claims and membership."""
