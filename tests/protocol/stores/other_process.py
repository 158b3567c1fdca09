"""Write to a bucket from another process: `python -m tests.protocol.stores.other_process race|die URL …`.

test_contract.py starts this program. `race` competes with other processes to create the same keys. `die` writes half of
an object, and waits to be killed. The process prints "ready", and continues when its standard input closes.
"""

import json
import sys

from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.stores import Store, open_store

STREAMED_BYTES = 2**20  # the size in bytes of a streamed object in a race, and of each write of `die`


def content(racer: str, index: int) -> bytes:
    """Return a racer's content for a key. Odd indices get large objects, which are streamed."""
    unit = f"{racer:>4}".encode()
    if index % 2 == 1:
        return unit * (STREAMED_BYTES // len(unit))
    return unit * 250


def race(store: Store, prefix: str, racer: str, count: int) -> list[int]:
    """Try to create `count` keys, and return the indices of the keys that this process created."""
    won = []
    for index in range(count):
        key = f"{prefix}/{index:03d}"
        data = content(racer, index)
        try:
            if index % 2 == 1:
                with store.writer(key, len(data)) as out:
                    out.write(data[: STREAMED_BYTES // 2])
                    out.write(data[STREAMED_BYTES // 2 :])
            else:
                store.create(key, data)
            won.append(index)
        except AlreadyExists:
            pass
    return won


def wait() -> None:
    print("ready", flush=True)
    sys.stdin.read()


def main(action: str, url: str, *rest: str) -> None:
    store = open_store(url)
    if action == "race":
        prefix, racer, count = rest
        wait()
        print(json.dumps(race(store, prefix, racer, int(count))))
    elif action == "die":
        key = rest[0]
        half_size = int(rest[1])
        with store.writer(key, 2 * half_size) as out:
            for _ in range(half_size // STREAMED_BYTES):
                out.write(bytes(STREAMED_BYTES))
            wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
