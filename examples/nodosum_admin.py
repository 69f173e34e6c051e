"""A client of the admin socket of `nodosum run`, on Python's standard library alone.

docs/ADMIN.md describes the protocol, and worker.py shows how to use this module.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import socket
import stat
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

VERSION = 1

# How long to pause before the next attempt while the node is down.
RETRY_SECONDS = 0.2

# How much longer than its timeout a call waits, so that the node's own error can still arrive.
MARGIN_SECONDS = 10

# The node reads lines of up to 64 KiB, and JSON needs up to 12 bytes for a character.
MAX_ERROR_CHARS = 4096

# The node closes the connection of a client that sends a larger payload.
MAX_PAYLOAD_BYTES = 16 << 20

# How often a thread reads what has arrived while the handler works. Reading all calls there would
# halve the rate of a fast handler.
READ_AHEAD_SECONDS = 0.05

# Where the nodes of root and of the Debian package have their sockets.
SYSTEM_DIR = "/run/nodosum"

log = logging.getLogger("nodosum")


class NodeError(Exception):
    """The node has answered with an error. `exit` tells its class, such as "usage"."""

    def __init__(self, reply: dict[str, Any]) -> None:
        super().__init__(reply["message"])
        self.exit = reply["exit"]
        self.hint = reply["hint"]


class Connection:
    """One connection to the node. It carries one request."""

    def __init__(self, path: str, timeout: float | None = None) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.settimeout(timeout)
        self._buffer = bytearray()
        self._sending = threading.Lock()
        try:
            self._socket.connect(path)
        except OSError:
            self.close()
            raise

    def __enter__(self) -> Connection:  # noqa: PYI034 - `Self` needs Python 3.11
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        # Wakes a thread that waits in `receive`. This fails if there is no connection any more.
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def send(self, line: dict[str, Any], payload: bytes = b"") -> None:
        if len(payload) > MAX_PAYLOAD_BYTES:
            raise ValueError("the payload is larger than 16 MiB")
        line = {**line, "payload_bytes": len(payload)}
        with self._sending:
            self._socket.sendall(json.dumps(line).encode() + b"\n" + payload)

    def receive(self) -> tuple[dict[str, Any], bytes]:
        """Returns the next reply and its payload."""
        while b"\n" not in self._buffer:
            self._fill()
        reply = json.loads(self._take(self._buffer.index(b"\n") + 1))
        if reply["reply"] == "error":
            raise NodeError(reply)
        return reply, self._take(reply.get("payload_bytes", 0))

    def is_readable(self) -> bool:
        """Returns true if a reply has begun to arrive, or the connection has closed."""
        if self._buffer:
            return True
        try:
            self._socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        return True

    def _take(self, length: int) -> bytes:
        while len(self._buffer) < length:
            self._fill()
        taken = bytes(self._buffer[:length])
        del self._buffer[:length]
        return taken

    def _fill(self) -> None:
        chunk = self._socket.recv(64 << 10)
        if not chunk:
            raise ConnectionError("the node closed the connection")
        self._buffer += chunk


class Node:
    """The node at `path`, at $NODOSUM_ADMIN, or the one that the program `nodosum` would find."""

    def __init__(self, path: str | None = None) -> None:
        self._path = path or os.environ.get("NODOSUM_ADMIN")

    def call(
        self, command: str, payload: bytes = b"", timeout: float = 5, **keys: Any
    ) -> tuple[dict[str, Any], bytes]:
        """Sends a request that has a single reply. Returns that reply and its payload."""
        request = {"version": VERSION, "command": command, "timeout_seconds": timeout, **keys}
        with self._connect(timeout + MARGIN_SECONDS) as connection:
            connection.send(request, payload)
            return connection.receive()

    def request(self, to: str, app: str, payload: bytes, timeout: float = 5) -> bytes:
        """Asks the application `app` on the node `to`, and returns its reply."""
        return self.call("request", payload, timeout, to=to, app=app)[1]

    def watch_members(self) -> Iterator[list[dict[str, Any]]]:
        """Yields the list of members, and again after each change. Never ends."""
        outage = _Outage()
        while True:
            try:
                with self._connect() as connection:
                    connection.send({"version": VERSION, "command": "watch_members"})
                    while True:
                        view, _ = connection.receive()
                        outage.end()
                        yield view["members"]
            except (OSError, NodeError) as error:
                outage.pause(error)

    def answer(
        self, app: str, handler: Callable[[str, bytes], bytes], stop: threading.Event | None = None
    ) -> None:
        """Answers requests and queries with `handler(sender, payload)`, one at a time.

        The handler returns bytes, at most 16 MiB. If it returns anything else or raises an
        exception, the sender gets an error. A call whose sender has given up is skipped.

        Once `stop` is set, it frees the name, answers the calls that it has got, and returns.
        """
        stop = stop or threading.Event()
        accept = ["requests", "queries"]
        # Further requests wait in the node, which protects them from overload.
        register = {"command": "register", "app": app, "accept": accept, "parallel": 1}
        outage = _Outage()
        while not stop.is_set():
            try:
                with self._connect() as connection:
                    connection.send({"version": VERSION, **register})
                    connection.receive()
                    outage.end()
                    log.info("ready for requests and queries to %s", app)

                    calls = _Calls(connection, stop)
                    while (call := calls.take()) is not None:
                        connection.send(*_run(handler, call))
            except (OSError, NodeError) as error:
                outage.pause(error)

    def _connect(self, timeout: float | None = None) -> Connection:
        return Connection(self._path or _find_socket(), timeout)


class _Call(NamedTuple):
    id: int
    sender: str
    payload: bytes
    deadline: float


class _Calls:
    """The calls that wait for their turn. The node's inbox bounds their number.

    While the handler works, a thread reads what arrives. In the socket, a call would hide its own
    cancellation, and its timeout would seem to begin only when it is read. The same thread
    frees the name at a stop, because a signal handler could interrupt a reply halfway.
    """

    def __init__(self, connection: Connection, stop: threading.Event) -> None:
        self._connection = connection
        self._stop = stop
        self._has_ended = False
        self._waiting: OrderedDict[int, _Call] = OrderedDict()
        self._error: Exception | None = None
        self._reading = threading.Lock()
        threading.Thread(target=self._read_ahead, daemon=True).start()

    def take(self) -> _Call | None:
        """Waits for a call whose sender still waits. Returns None after the last call of a stop.

        Raises what has ended the connection.
        """
        with self._reading:
            while self._error is None:
                if not self._waiting:
                    if self._has_ended:
                        return None
                    self._read()
                    continue
                _, call = self._waiting.popitem(last=False)
                # The node cancels an expired call too, but a moment later.
                if time.monotonic() < call.deadline:
                    return call
            raise self._error

    def _read_ahead(self) -> None:
        is_registered = True
        try:
            while True:
                time.sleep(READ_AHEAD_SECONDS)
                if is_registered and self._stop.is_set():
                    self._connection.send({"command": "unregister"})
                    is_registered = False
                self._read_arrived()
        except (OSError, NodeError) as error:
            self._error = error

    def _read_arrived(self) -> None:
        # If `take` has the lock, it reads the socket itself, perhaps for a long time.
        if not self._reading.acquire(blocking=False):
            return
        try:
            while self._connection.is_readable():
                self._read()
        finally:
            self._reading.release()

    def _read(self) -> None:
        line, payload = self._connection.receive()
        if line["reply"] in ("request", "query"):
            deadline = time.monotonic() + line["timeout_seconds"]
            self._waiting[line["id"]] = _Call(line["id"], line["from"], payload, deadline)
        elif line["reply"] == "cancelled":
            self._waiting.pop(line["id"], None)
        elif line["reply"] == "end":
            self._has_ended = True


def _run(handler: Callable[[str, bytes], bytes], call: _Call) -> tuple[dict[str, Any], bytes]:
    """Returns the reply to a call, and its payload."""
    reply = {"command": "reply", "id": call.id}
    try:
        payload = handler(call.sender, call.payload)
        if not isinstance(payload, (bytes, bytearray)):
            raise TypeError(f"the handler returned {type(payload).__name__}, not bytes")
        if len(payload) > MAX_PAYLOAD_BYTES:
            raise ValueError("the reply is larger than 16 MiB")
    except Exception as error:  # noqa: BLE001 - the sender gets it
        text = f"{type(error).__name__}: {error}"[:MAX_ERROR_CHARS]
        # The node takes only valid Unicode, and a file name may have lone surrogates.
        return {**reply, "error": text.encode(errors="replace").decode()}, b""
    return reply, payload


class _Outage:
    """Paces the attempts while the node is down, and warns once for each cause."""

    def __init__(self) -> None:
        self._reported: str | None = None

    def end(self) -> None:
        self._reported = None

    def pause(self, error: Exception) -> None:
        """Raises `error` if another attempt would fail in the same way."""
        if isinstance(error, NodeError) and error.exit in ("usage", "configuration"):
            raise error
        if str(error) != self._reported:
            self._reported = str(error)
            log.warning("%s; trying again", error)
        time.sleep(RETRY_SECONDS)


def _find_socket() -> str:
    """Returns the socket of this user's running node, or else that of the host's."""
    own_dir = _own_dir()
    for directory in (own_dir, SYSTEM_DIR):
        try:
            names = os.listdir(directory)
        except OSError:
            continue
        _check_private(directory)

        paths = [os.path.join(directory, name) for name in names if name.endswith(".sock")]
        live = [path for path in paths if _is_live(path)]
        if len(live) > 1:
            raise ConnectionError(f"several nodes run in {directory}; set NODOSUM_ADMIN")
        if live:
            return live[0]
    raise ConnectionError(f"no running node found in {own_dir}; set NODOSUM_ADMIN")


def _own_dir() -> str:
    user = os.geteuid()
    if user == 0:
        return SYSTEM_DIR
    if runtime_dir := os.environ.get("XDG_RUNTIME_DIR"):
        return os.path.join(runtime_dir, "nodosum")
    return os.path.join(os.environ.get("TMPDIR") or "/tmp", f"nodosum-{user}")


def _check_private(directory: str) -> None:
    """Refuses a directory in which another user could pose as the node."""
    found = os.lstat(directory)
    # Only root can create a directory in /run, so that one may belong to the user of the package.
    is_trusted = found.st_uid == os.geteuid() or directory == SYSTEM_DIR
    if not (stat.S_ISDIR(found.st_mode) and is_trusted) or found.st_mode & 0o022:
        raise PermissionError(f"others can write to {directory}; set NODOSUM_ADMIN")


def _is_live(path: str) -> bool:
    """Returns false for the socket that a crashed node has left behind."""
    try:
        Connection(path, MARGIN_SECONDS).close()
    except (ConnectionRefusedError, FileNotFoundError):
        return False
    return True
