"""The `boomerang_node` fixture. pytest loads this module once the SDK is installed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from .testing import DevNode


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "boomerang_node(app, start, replay, args, timeout): "
        "options for the boomerang_node fixture; see DevNode",
    )


@pytest.fixture
def boomerang_node(request: pytest.FixtureRequest) -> Iterator[DevNode]:
    """A new Boomerang node with a virtual clock. See `boomerang_sdk.testing.DevNode`.

    If the test's `boomerang_node` marker has an `app`, the node serves it.
    """
    marker = request.node.get_closest_marker("boomerang_node")
    options = dict(marker.kwargs) if marker else {}
    app = options.pop("app", None)
    with (
        DevNode(*marker.args if marker else (), **options) as node,
        node.serve(app) if app else nullcontext(),
    ):
        yield node
