from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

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


@pytest.fixture(scope="session")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A self-signed certificate with its key, which serves as CA, server and client."""
    directory = tmp_path_factory.mktemp("tls")
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "
        "-subj /CN=test -keyout key -out cert"
    )
    subprocess.run(
        [*command.split(), "-addext", "subjectAltName=IP:127.0.0.1,DNS:node.test"],
        cwd=directory,
        check=True,
        capture_output=True,
    )
    (directory / "both").write_text(
        (directory / "cert").read_text() + (directory / "key").read_text()
    )
    return directory / "both"
