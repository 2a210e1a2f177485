"""A client that writes new keys until SIGTERM, and prints each acknowledged one with the monotonic time.

Its arguments are the endpoints and a prefix. It also runs on the builds that have no secrets.
"""

import itertools
import signal
import sys
import time

import tercet

PAUSE_SECONDS = 0.02


def main(endpoints: str, prefix: str) -> None:
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    with tercet.connect_sync(endpoints.split(","), timeout=2) as db:
        for key in (f"{prefix}{number}" for number in itertools.count()):
            try:
                db.put(key, key)
            except tercet.TercetError as error:
                sys.stdout.write(f"failed {key} {error!r}\n")
            else:
                sys.stdout.write(f"acknowledged {key} {time.monotonic()}\n")
            if signals:
                return
            time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    main(*sys.argv[1:])
