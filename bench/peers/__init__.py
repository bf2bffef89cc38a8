"""Comparisons with other systems and libraries."""
