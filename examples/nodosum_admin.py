"""A client of the admin socket of `nodosum run`, on Python's standard library alone.

docs/ADMIN.md describes the protocol, and worker.py shows how to use this module.
"""

import glob
import json
import logging
import os
import socket
import time

VERSION = 1

# How long to pause before the next attempt while the node is down.
RETRY_SECONDS = 0.2

# How much longer than its timeout a call waits, so that the node's own error can still arrive.
MARGIN_SECONDS = 10

# The node reads lines of up to 64 KiB, and JSON needs up to 12 bytes for a character.
MAX_ERROR_CHARS = 4096

# The node closes the connection of a client that sends a larger payload.
MAX_PAYLOAD_BYTES = 16 << 20

log = logging.getLogger("nodosum")


class NodeError(Exception):
    """The node has answered with an error. `exit` tells its class, such as "usage"."""

    def __init__(self, reply):
        super().__init__(reply["message"])
        self.exit = reply["exit"]
        self.hint = reply["hint"]


class Connection:
    """One connection to the node. It carries one request."""

    def __init__(self, path, timeout=None):
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.settimeout(timeout)
        self._reader = self._socket.makefile("rb")
        try:
            self._socket.connect(path)
        except OSError:
            self.close()
            raise

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._reader.close()
        self._socket.close()

    def send(self, line, payload=b""):
        if len(payload) > MAX_PAYLOAD_BYTES:
            raise ValueError("the payload is larger than 16 MiB")
        line = {**line, "payload_bytes": len(payload)}
        self._socket.sendall(json.dumps(line).encode() + b"\n" + payload)

    def receive(self):
        """Returns the next reply and its payload."""
        line = self._reader.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the node closed the connection")
        reply = json.loads(line)
        if reply["reply"] == "error":
            raise NodeError(reply)

        length = reply.get("payload_bytes", 0)
        payload = self._reader.read(length)
        if len(payload) < length:
            raise ConnectionError("the node closed the connection")
        return reply, payload


class Node:
    """The node at `path`, at $NODOSUM_ADMIN, or the one that the Debian package runs."""

    def __init__(self, path=None):
        self._path = path or os.environ.get("NODOSUM_ADMIN")

    def call(self, command, payload=b"", timeout=5, **keys):
        """Sends a request that has a single reply. Returns that reply and its payload."""
        request = {"version": VERSION, "command": command, "timeout_seconds": timeout, **keys}
        with Connection(self._find(), timeout + MARGIN_SECONDS) as connection:
            connection.send(request, payload)
            return connection.receive()

    def request(self, to, app, payload, timeout=5):
        """Asks the application `app` on the node `to`, and returns its reply."""
        return self.call("request", payload, timeout, to=to, app=app)[1]

    def watch_members(self):
        """Yields the list of members, and again after each change. Never ends."""
        for _, view, _ in self._follow("watch_members"):
            yield view["members"]

    def answer(self, app, handler):
        """Answers requests and queries with `handler(sender, payload)`, one at a time. Never ends.

        The handler returns bytes, at most 16 MiB. If it returns anything else or raises an
        exception, the sender gets an error.
        """
        calls = self._follow("register", app=app, accept=["requests", "queries"])
        for connection, call, payload in calls:
            if call["reply"] == "done":
                log.info("ready for requests and queries to %s", app)
            if call["reply"] not in ("request", "query"):
                continue

            reply = {"command": "reply", "id": call["id"]}
            try:
                payload = handler(call["from"], payload)
                if not isinstance(payload, (bytes, bytearray)):
                    raise TypeError(f"the handler returned {type(payload).__name__}, not bytes")
                if len(payload) > MAX_PAYLOAD_BYTES:
                    raise ValueError("the reply is larger than 16 MiB")
            except Exception as error:
                text = f"{type(error).__name__}: {error}"[:MAX_ERROR_CHARS]
                # The node takes only valid Unicode, and a file name may have lone surrogates.
                reply["error"] = text.encode(errors="replace").decode()
                payload = b""
            try:
                connection.send(reply, payload)
            except OSError:
                pass  # The next read fails too, and `_follow` then connects again.

    def _follow(self, command, **keys):
        """Yields each reply with its connection. Repeats the request when the node restarts."""
        reported = None
        while True:
            try:
                with Connection(self._find()) as connection:
                    connection.send({"version": VERSION, "command": command, **keys})
                    while True:
                        reply, payload = connection.receive()
                        reported = None
                        yield connection, reply, payload
            except (OSError, NodeError) as error:
                if isinstance(error, NodeError) and error.exit in ("usage", "configuration"):
                    raise
                if str(error) != reported:
                    reported = str(error)
                    log.warning("%s; trying again", error)
                time.sleep(RETRY_SECONDS)

    def _find(self):
        paths = [self._path] if self._path else glob.glob("/run/nodosum/*.sock")
        if len(paths) != 1:
            raise ConnectionError(f"{len(paths)} sockets in /run/nodosum; set NODOSUM_ADMIN")
        return paths[0]
