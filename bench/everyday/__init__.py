"""Every everyday call of the client and its recipes, next to Redis."""
