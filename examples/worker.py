#!/usr/bin/env python3
"""Answers the application `upper`, and prints the living members whenever they change.

Start the nodes of the README with their secret. Then run it beside one, and ask from another:

    NODOSUM_ADMIN=n1.sock python3 examples/worker.py
    nodosum request --to n1 --app upper hello --admin n2.sock
"""

import logging
import signal
import sys
import threading

from nodosum_admin import Node, NodeError

# After SIGTERM or Ctrl-C, the running request has this long to finish.
STOP_SECONDS = 20

stop = threading.Event()


def upper(sender: str, payload: bytes) -> bytes:
    return payload.decode().upper().encode()


def print_members(node: Node) -> None:
    for members in node.watch_members():
        living = [member["node"] for member in members if member["status"] in ("alive", "suspect")]
        print("members:", *living, flush=True)


def begin_stop(*_: object) -> None:
    stop.set()
    # SIGALRM kills the process if the handler or the node hangs.
    signal.alarm(STOP_SECONDS)


def main() -> None:
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    signal.signal(signal.SIGTERM, begin_stop)
    signal.signal(signal.SIGINT, begin_stop)
    node = Node()
    threading.Thread(target=print_members, args=[node], daemon=True).start()
    try:
        node.answer("upper", upper, stop)
    except NodeError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
