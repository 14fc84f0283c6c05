from __future__ import annotations

from contextlib import closing
from typing import Iterator

import pytest
from node import Cluster


@pytest.fixture(scope="session")
def node() -> Iterator[str]:
    """Yields the HTTP address of a node that all tests share."""
    with closing(Cluster(1)) as cluster:
        yield cluster.urls[0]


@pytest.fixture(scope="session")
def busy_node() -> Iterator[str]:
    """A second node, for tests whose load would make `node` summarize other tests' events."""
    with closing(Cluster(1)) as cluster:
        yield cluster.urls[0]
