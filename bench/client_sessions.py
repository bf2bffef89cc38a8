"""Puts through one session, without the public client."""

from coordination.client_sessions import main

if __name__ == "__main__":
    main()
