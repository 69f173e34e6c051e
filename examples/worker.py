#!/usr/bin/env python3
"""Answers the application `upper`, and prints the living members whenever they change.

Start it beside one node, and ask from another:

    NODOSUM_ADMIN=n1.sock python3 examples/worker.py
    nodosum request --to n1 --app upper hello --admin n2.sock
"""

import logging
import threading

from nodosum_admin import Node


def upper(sender: str, payload: bytes) -> bytes:
    return payload.decode().upper().encode()


def print_members(node: Node) -> None:
    for members in node.watch_members():
        living = [member["node"] for member in members if member["status"] in ("alive", "suspect")]
        print("members:", *living, flush=True)


def main() -> None:
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    node = Node()
    threading.Thread(target=print_members, args=[node], daemon=True).start()
    try:
        node.answer("upper", upper)
    except KeyboardInterrupt:
        pass


if __name__ == "__main__":
    main()
