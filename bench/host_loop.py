"""The delay that an embedded node adds to an event loop."""

from embedding.host_loop import main

if __name__ == "__main__":
    main()
