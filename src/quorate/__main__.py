"""The entry point of ``python -m quorate`` and of the ``quorate`` command.

It repairs the process state that a caller may have left, and exits quietly on Ctrl-C during the imports.
"""

from __future__ import annotations

import os
import signal
import sys

from quorate._process.inherited import reset_process
from quorate._process.process_one import leave_process_one

__all__ = ["main"]

if __name__ == "__main__" or os.path.basename(sys.argv[0]) == "quorate":  # not in a program that only imports this
    leave_process_one()
reset_process()

try:
    # The entry point has to be the click group itself: programs load it to list the commands.
    from quorate.cli import main
except KeyboardInterrupt:
    sys.exit(128 + signal.SIGINT)

if __name__ == "__main__":
    main(prog_name="quorate")
