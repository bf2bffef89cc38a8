"""The same as `python -m bench peers`."""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    # Only a script in bench/ can import the packages there.
    script = Path(__file__).resolve().parents[1] / "__main__.py"
    os.execv(sys.executable, [sys.executable, str(script), "peers", *sys.argv[1:]])
