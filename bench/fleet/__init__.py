"""`python -m bench fleet`: what grows with the number of workers."""
