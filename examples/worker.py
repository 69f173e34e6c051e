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


def upper(sender: str, payload: bytes) -> bytes:
    return payload.decode().upper().encode()


def print_members(node: Node) -> None:
    for members in node.watch_members():
        living = [member["node"] for member in members if member["status"] in ("alive", "suspect")]
        print("members:", *living, flush=True)


def main() -> None:
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    # As process 1 of a container, a program without a handler would ignore SIGTERM.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    node = Node()
    threading.Thread(target=print_members, args=[node], daemon=True).start()
    try:
        node.answer("upper", upper)
    except KeyboardInterrupt:
        pass
    except NodeError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
