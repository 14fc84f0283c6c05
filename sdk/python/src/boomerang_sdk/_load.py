"""Accounts for a worker's CPU and memory. Shared by the sync and async workers."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from pathlib import Path
from time import monotonic
from typing import Any

from ._concurrency import log_later
from ._retries import log
from .models import Job

PROC_DIR = Path("/proc")
# Minimum seconds between measurements. CPU use is the average since the previous one.
_INTERVAL = 1.0
_RESOURCES = ("cpu_millis", "memory_bytes")


class ResourceBudget:
    """Compares a worker's capacity with the needs of its running jobs. Not thread-safe."""

    def __init__(self, capacity: Mapping[str, Any], load_max: int) -> None:
        self.is_limited = any(name in capacity for name in _RESOURCES)
        self._capacity = capacity
        self._load = _LoadMeter(load_max if self.is_limited else 100)

    def usage(self, running: Iterable[Job]) -> dict[str, int]:
        """Returns the machine's measured use, or else what the jobs have declared."""
        return {**self._declared(running), **self._load.usage()}

    def free(self, running: Iterable[Job]) -> dict[str, Any]:
        """Returns what a claim offers: the labels, and no resources during an overload."""
        if self.is_limited and self._load.is_overloaded():
            free = dict.fromkeys(_RESOURCES, 0)
        else:
            used = self._declared(running)
            free = {name: max(0, self._capacity.get(name, 0) - used[name]) for name in _RESOURCES}
        return {**self._capacity, **free}

    def _declared(self, running: Iterable[Job]) -> dict[str, int]:
        if not self.is_limited:
            return dict.fromkeys(_RESOURCES, 0)
        needs: list[Mapping[str, Any]] = [job.resources or {} for job in running]
        return {name: sum(need.get(name, 0) for need in needs) for name in _RESOURCES}


class _LoadMeter:
    """Measures the machine's CPU and memory use."""

    def __init__(self, percent_max: int) -> None:
        self._percent_max = percent_max
        self._valid_until = -math.inf
        self._total_ticks = 0
        self._idle_ticks = 0
        self._usage: dict[str, int] = {}
        self._is_overloaded = False

    def usage(self) -> dict[str, int]:
        """Returns `cpu_millis` and `memory_bytes`, or nothing if the system does not tell."""
        if monotonic() >= self._valid_until:
            self._valid_until = monotonic() + _INTERVAL
            try:
                self._measure()
            except OSError, LookupError, ValueError:
                self._usage = {}
        return self._usage

    def is_overloaded(self) -> bool:
        return bool(self.usage()) and self._is_overloaded

    def _measure(self) -> None:
        stat = (PROC_DIR / "stat").read_text()
        meminfo = (PROC_DIR / "meminfo").read_text().split()
        total_kib = int(meminfo[meminfo.index("MemTotal:") + 1])
        used_kib = max(0, total_kib - int(meminfo[meminfo.index("MemAvailable:") + 1]))
        # User, nice, system, idle, iowait, irq, softirq and steal.
        ticks = [int(word) for word in stat.split()[1:9]]
        idle_ticks = ticks[3] + ticks[4]
        elapsed = sum(ticks) - self._total_ticks
        busy = max(0, elapsed - max(0, idle_ticks - self._idle_ticks))
        self._total_ticks = sum(ticks)
        self._idle_ticks = idle_ticks

        cpu_percent = busy * 100 // max(1, elapsed)
        memory_percent = used_kib * 100 // max(1, total_kib)
        is_overloaded = max(cpu_percent, memory_percent) > self._percent_max
        if is_overloaded != self._is_overloaded:
            change = "overloaded; pausing" if is_overloaded else "recovered; resuming"
            log_later(
                log.info,
                "machine %s jobs with resources (CPU %d%%, memory %d%%)",
                change,
                cpu_percent,
                memory_percent,
            )
        self._is_overloaded = is_overloaded
        cores = stat.count("\ncpu")
        self._usage = {
            "cpu_millis": cores * 1_000 * cpu_percent // 100,
            "memory_bytes": used_kib << 10,
        }
