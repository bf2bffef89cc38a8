"""The migrations of Quorate's tables. A released one never changes: a new version of the tables is a new one."""
