"""HTTP/1.1 messages and proxy selection, without I/O. Shared by the sync and async clients."""

from __future__ import annotations

import base64
import re
import urllib.request
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import quote, unquote, urlsplit

_STATUS_LINE = re.compile(r"HTTP/1\.[01] (\d{3})\b")


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    """Names are in lower case."""
    body: bytes = b""


def decode_field(wire: Mapping[str, Any], name: str) -> Any:
    """Returns the field `name` of a JSON object, or the bytes in its field `<name>_base64`."""
    encoded = wire.get(f"{name}_base64")
    return wire.get(name) if encoded is None else base64.b64decode(encoded)


def basic_credentials(user: str, password: str) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


def format_headers(headers: Mapping[str, str]) -> str:
    text = ""
    for name, value in headers.items():
        if not (value.isascii() and value.isprintable()):
            # The value may be a secret, so the message omits it.
            raise ValueError(f"the value of the {name} header must be printable ASCII")
        text += f"{name}: {value}\r\n"
    return text


def parse_head(head: bytes) -> Response:
    """Parses a status line and headers. Sets `connection: close` for an HTTP/1.0 response."""
    status_line, *lines = head.decode("latin-1").split("\r\n")
    match = _STATUS_LINE.match(status_line)
    if not match:
        raise ConnectionError(f"the response is not HTTP/1.1: {status_line[:40]!r}")
    headers = {"connection": "close"} if status_line.startswith("HTTP/1.0") else {}
    for line in lines:
        name, _, value = line.partition(":")
        name, value = name.lower(), value.strip()
        # Joining repeated headers also makes a repeated `Content-Length` invalid.
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    return Response(int(match[1]), headers)


def parse_length(text: str, base: int) -> int:
    if not re.fullmatch("[0-9]{1,15}" if base == 10 else "[0-9a-fA-F]{1,15}", text):
        raise ConnectionError(f"the response has an invalid length: {text[:40]!r}")
    return int(text, base)


class Route:
    """How to reach the node at `url`: directly, or through an HTTP proxy.

    proxy: the proxy's URL, or an empty string for none. `None` selects it from the environment.
    """

    def __init__(self, url: str, proxy: str | None) -> None:
        parts = urlsplit(url)
        if parts.username is not None:
            raise ValueError(
                "a node address must not contain credentials: pass client and password, or key"
            )
        if not parts.hostname:
            raise ValueError(f"invalid node address {url!r}: the host is missing")
        self.is_tls = parts.scheme == "https"
        self.host = parts.hostname.encode("idna").decode()
        port = parts.port or (443 if self.is_tls else 80)
        bracketed_host = f"[{self.host}]" if ":" in self.host else self.host
        authority = f"{bracketed_host}:{port}" if parts.port else bracketed_host
        self.address = self.host, port
        """Where to open the TCP connection."""
        self.tunnel_request = b""
        """If not empty, the `CONNECT` request to send before the TLS handshake."""
        self._prefix = quote(parts.path, safe="/%:@!$&'()*+,;=")
        self._headers = format_headers({"Host": authority, "User-Agent": "boomerang-sdk-python"})
        if proxy is None:
            proxies = urllib.request.getproxies()
            proxy = proxies.get(parts.scheme) or proxies.get("all")
            if proxy and (
                urllib.request.proxy_bypass(authority) or urllib.request.proxy_bypass(self.host)
            ):
                return
        if not proxy:
            return
        via = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        if via.scheme != "http" or not via.hostname:
            raise ValueError(
                f"the proxy for {url} must be an http:// URL: "
                'pass another as proxy, or proxy="" to connect directly'
            )
        self.address = via.hostname, via.port or 80
        credentials = ""
        if via.username is not None:
            basic = basic_credentials(unquote(via.username), unquote(via.password or ""))
            credentials = f"Proxy-Authorization: {basic}\r\n"
        if self.is_tls:
            target = f"{bracketed_host}:{port}"
            request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{credentials}\r\n"
            self.tunnel_request = request.encode()
        else:
            self._prefix = f"http://{authority}{self._prefix}"
            self._headers += credentials

    def format_request(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes
    ) -> bytes:
        """target: the percent-encoded path and query."""
        length = "" if method == "GET" else f"Content-Length: {len(body)}\r\n"
        start = f"{method} {self._prefix}{target} HTTP/1.1\r\n"
        return f"{start}{self._headers}{format_headers(headers)}{length}\r\n".encode() + body
