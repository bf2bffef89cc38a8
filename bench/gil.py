"""Puts while Python code runs in the leader's process."""

from embedding.gil import main

if __name__ == "__main__":
    main()
