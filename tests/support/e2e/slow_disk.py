"""Run a member with a slow disk that hangs while the file named by ``STUCK_DISK`` exists.

A member occasionally calls fsync on its event loop to probe whether the disk has become fast. Those calls are
only delayed, so the member stays responsive while its WAL is stalled.
"""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

from tercet.__main__ import main

if __name__ == "__main__":
    stuck, sync = Path(os.environ["STUCK_DISK"]), os.fdatasync

    def wait_and_sync(number: int) -> None:
        time.sleep(0.01)
        while stuck.exists() and threading.current_thread() is not threading.main_thread():
            time.sleep(0.01)
        sync(number)

    os.fdatasync = wait_and_sync  # type: ignore[assignment]
    main()
