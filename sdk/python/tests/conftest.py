from __future__ import annotations

from typing import Iterator

import pytest
from node import running_node


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yields the HTTP address of a node that all tests share."""
    with running_node(tmp_path_factory.mktemp("node")) as url:
        yield url


@pytest.fixture(scope="session")
def busy_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A second node, for tests whose load would make `node` summarize other tests' events."""
    with running_node(tmp_path_factory.mktemp("busy_node")) as url:
        yield url
