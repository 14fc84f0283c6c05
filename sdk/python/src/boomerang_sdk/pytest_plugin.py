"""The `boomerang_node` fixture. pytest loads this module once the SDK is installed."""

from __future__ import annotations

from typing import Iterator

import pytest

from .testing import DevNode


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "boomerang_node(start, args, timeout): options for the boomerang_node fixture; see DevNode")


@pytest.fixture
def boomerang_node(request: pytest.FixtureRequest) -> Iterator[DevNode]:
    """A new Boomerang node with a virtual clock. See `boomerang_sdk.testing.DevNode`."""
    marker = request.node.get_closest_marker("boomerang_node")
    with DevNode(*marker.args, **marker.kwargs) if marker else DevNode() as node:
        yield node
