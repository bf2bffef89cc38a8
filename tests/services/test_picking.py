"""A pick does not wait for good for another one that was interrupted."""

import sys
import threading
from collections import Counter

from quorate.services.instance import Instance
from quorate.services.picking import Picker


def test_pick_may_interrupt_a_pick() -> None:
    picker = Picker([Instance("api", "127.0.0.1", port, weight=port) for port in (1, 2)])

    def pick_with_interruptions() -> None:
        sys.setprofile(lambda *_: picker.next())  # as a signal handler or a finalizer may
        picker.next()
        sys.setprofile(None)

    thread = threading.Thread(target=pick_with_interruptions, daemon=True)
    thread.start()
    thread.join(30)
    assert not thread.is_alive()
    assert Counter(picker.next().port for _ in range(30)) == {1: 10, 2: 20}
