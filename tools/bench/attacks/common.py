"""What the processes of the benchmark share: the plan, and an HTTP client."""

import asyncio
import base64
import datetime
import json
import re
import time
from typing import NamedTuple

HOST = "127.0.0.1"
NODES = 3
# The attacker stores its tasks in this time. The victim is already running.
PREPARATION_SECONDS = 5
# A task of the victim is lost if it has not arrived this long after the last one was due.
DELIVERY_TIMEOUT_SECONDS = 15
BACKOFF_SECONDS = 0.2
REQUEST_TIMEOUT_SECONDS = 30
# The status of a request whose connection failed or timed out.
NO_RESPONSE = 0
REJECTIONS = (NO_RESPONSE, 429, 503, 504)
CONNECTION_ERRORS = (OSError, EOFError)


class Plan(NamedTuple):
    """What the attacker's and the victim's processes need to know. Times are Unix times."""

    http_ports: list
    tcp_ports: list
    silent_port: int
    attacker_keys: list
    victim_key: str
    has_quota: bool
    attacks: list
    attacker_nice: int
    start: float
    end: float

    def is_accepted(self, count):
        """Whether the counts of an attack show that it is valid. A quota may reject all of it."""
        return count["accepted"] > 0 or (self.has_quota and count["rejected"] > 0)


def timestamp(unix_time):
    return datetime.datetime.fromtimestamp(unix_time, datetime.UTC).isoformat("T", "milliseconds")


async def sleep_until(unix_time):
    await asyncio.sleep(unix_time - time.time())


def basic(name, password):
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


def content_length(head):
    found = re.search(rb"(?i)\r\ncontent-length: (\d+)", head)
    return int(found[1]) if found else 0


class Http:
    """One HTTP/1.1 connection, which is reopened as needed. Much cheaper than `http.client`."""

    def __init__(self, port, authorization, source=HOST):
        self.port = port
        self.authorization = authorization
        self.source = source
        self.reader = None
        self.writer = None

    def head(self, method, path, length=0, content_type="application/json", accept="*/*"):
        return (
            f"{method} {path} HTTP/1.1\r\nHost: {HOST}\r\nAuthorization: {self.authorization}\r\n"
            f"Accept: {accept}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n\r\n"
        ).encode()

    def close(self):
        if self.writer:
            self.writer.transport.abort()
        self.writer = None

    async def send(self, method, path, body=b"", **headers):
        """Returns the status and the body. Never retries."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
                if not self.writer or self.reader.at_eof():
                    self.close()
                    streams = asyncio.open_connection(HOST, self.port, local_addr=(self.source, 0))
                    self.reader, self.writer = await streams
                self.writer.write(self.head(method, path, len(data), **headers) + data)
                head = await self.reader.readuntil(b"\r\n\r\n")
                text = await self.reader.readexactly(content_length(head))
                if b"transfer-encoding: chunked" in head:
                    while size := int(await self.reader.readuntil(b"\r\n"), 16):
                        text += (await self.reader.readexactly(size + 2))[:-2]
                    await self.reader.readexactly(2)
        except CONNECTION_ERRORS as error:
            self.close()
            return NO_RESPONSE, repr(error).encode()
        if b"connection: close" in head:
            self.close()
        return int(head[9:12]), text

    async def call(self, method, path, body=b"", rejections=None):
        """Retries a rejected request, and counts that in `rejections`. Returns the parsed body."""
        while True:
            status, text = await self.send(method, path, body)
            if status not in REJECTIONS:
                break
            if rejections is not None:
                rejections[describe(status, text)] += 1
            await asyncio.sleep(BACKOFF_SECONDS)
        if status >= 300:
            raise RuntimeError(f"{method} {path}: {describe(status, text)}")
        return json.loads(text or "{}")


def describe(status, text):
    """Omits durations, so that similar errors can be counted together."""
    found = re.search(rb'"detail":"((?:[^"\\]|\\.)*)', text)
    detail = re.sub(rb"\d+ ms", b"N ms", found[1] if found else text)
    return f"{status or 'no response'}: {detail.decode()[:160]}"
