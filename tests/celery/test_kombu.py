"""Applies every class of kombu's shared transport tests to TEST_BROKER."""

import os
import runpy
from urllib.parse import urlsplit

import boomerang_sdk.celery  # noqa: F401
import kombu
import pytest

BROKER = os.environ["TEST_BROKER"]
UNREACHABLE = BROKER.replace(f":{urlsplit(BROKER).port}", ":1")

for name, tests in runpy.run_path(os.environ["KOMBU_TESTS"]).items():
    if name.startswith(("Base", "Basic")):
        order = "desc" if BROKER.startswith("redis") else "asc"
        globals()[f"test_{name}"] = type(f"test_{name}", (tests,), {"PRIORITY_ORDER": order})
del tests


@pytest.fixture
def connection():
    return kombu.Connection(BROKER)


@pytest.fixture
def invalid_connection():
    return kombu.Connection(UNREACHABLE)


@pytest.fixture
def failover_connection():
    return kombu.Connection(f"{UNREACHABLE};{BROKER}")
