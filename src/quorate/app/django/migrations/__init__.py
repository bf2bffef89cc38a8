"""The migrations of Quorate's tables. Never change a released migration; add a new one instead."""
