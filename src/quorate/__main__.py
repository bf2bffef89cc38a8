"""The entry point of ``python -m quorate`` and of the ``quorate`` command.

It repairs the process state that a caller may have left, and exits quietly on Ctrl-C during the imports.
"""

from __future__ import annotations

import signal
import sys

from quorate._inherited import reset_process

__all__ = ["main"]

reset_process()

try:
    # The entry point has to be the click group itself: programs load it to list the commands.
    from quorate.cli import main
except KeyboardInterrupt:
    sys.exit(128 + signal.SIGINT)

if __name__ == "__main__":
    main(prog_name="quorate")
