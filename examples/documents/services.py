"""Stands in for an OCR service and for the application's database."""

import threading
from collections import Counter
from typing import Optional

from boomerang_sdk import JobFailure

drafts: dict[str, list[Optional[str]]] = {}
statuses: dict[str, str] = {}

# OCR calls, by tenant.
calls: Counter[str] = Counter()
in_flight: Counter[str] = Counter()
peak: Counter[str] = Counter()
lock = threading.Lock()

# Until this is set, OCR stalls after a tenant's 100th call, so the demo sees work in progress.
resume = threading.Event()


def ocr(url: str) -> str:
    tenant, name, page = url.split("/")
    with lock:
        calls[tenant] += 1
        in_flight[tenant] += 1
        peak[tenant] = max(peak[tenant], in_flight[tenant])
        stalls = calls[tenant] > 100
    try:
        if stalls:
            resume.wait()
        if (name, page) == ("contract", "13"):
            raise JobFailure("the page is unreadable", permanent=True)
        return f"text of page {page}"
    finally:
        with lock:
            in_flight[tenant] -= 1


def save_draft(name: str, texts: list[Optional[str]]) -> None:
    drafts[name] = texts
    statuses[name] = "draft"


def set_status(name: str, status: str) -> None:
    statuses[name] = status
