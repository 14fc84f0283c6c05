"""Replaces or intercepts a client's HTTP transport. Messages use `httpx` types for convenience."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from types import SimpleNamespace
from typing import Any, TypeVar, Union

import httpx

from boomerang_sdk import AsyncBoomerang, Boomerang
from boomerang_sdk._protocol import Response

Client = TypeVar("Client", bound=Union[Boomerang, AsyncBoomerang])


def to_request(
    method: str, url: str, target: str, headers: Mapping[str, str], body: bytes = b"", *_: object
) -> httpx.Request:
    return httpx.Request(method, url + target, headers=headers, content=body)


def mocked(client: Client, respond: Callable[[httpx.Request], httpx.Response]) -> Client:
    """Makes `respond` answer all of the client's requests."""

    def request(*arguments: Any) -> Response:
        response = respond(to_request(*arguments))
        return Response(response.status_code, dict(response.headers), response.read())

    def stream(url: str, target: str, headers: Mapping[str, str], _: float) -> Any:
        response = respond(to_request("GET", url, target, headers))
        chunks = response.iter_bytes()
        socket = SimpleNamespace(close=lambda: None, interrupt=lambda: None)
        connection = SimpleNamespace(
            read=adapt(lambda _: next(chunks, b"")),
            read_all=adapt(lambda _: b"".join(chunks)),
            socket=socket,
        )
        return Response(response.status_code, dict(response.headers)), connection

    def adapt(function: Callable[..., Any]) -> Callable[..., Any]:
        async def call(*arguments: Any) -> Any:
            return function(*arguments)

        return call if isinstance(client, AsyncBoomerang) else function

    vars(client._http).update(request=adapt(request), stream=adapt(stream))
    return client


def intercepted(
    client: Client,
    intercept: Callable[[httpx.Request, Callable[[], Any]], Union[Response, Awaitable[Response]]],
) -> Client:
    """Calls `intercept` with each request, and with a function that really sends it."""
    send: Any = client._http.request
    vars(client._http).update(
        request=lambda *arguments: intercept(to_request(*arguments), lambda: send(*arguments))
    )
    return client
