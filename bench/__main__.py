"""`python -m bench NAME [OPTIONS]` starts a benchmark. The names are in `common/commands.py`."""

import os
import sys

if __name__ == "__main__":
    if __spec__ is not None:
        # The benchmarks import the packages in this folder, which only a script finds. Keep Python's options, like -u.
        *flags, last = sys.orig_argv[: -len(sys.argv)]
        os.execv(sys.executable, [sys.executable, *(flags[1:] if last == "-m" else []), __file__, *sys.argv[1:]])
    from common.commands import main

    main(sys.argv.pop(1) if sys.argv[1:] else "--help")
