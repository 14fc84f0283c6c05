package boomerang

import (
	"fmt"
	"io/fs"
	"log/slog"
	"strings"
	"time"
)

// Minimum time between measurements. CPU use is the average since the previous one.
const loadInterval = time.Second

type machineLoad struct {
	cpuMillis    int
	memoryBytes  int64
	isOverloaded bool
}

// loadMeter measures the machine's CPU and memory use. It is not safe for concurrent use.
type loadMeter struct {
	proc       fs.FS
	percentMax int64
	logger     *slog.Logger

	load                  *machineLoad
	validUntil            time.Time
	totalTicks, idleTicks int64
}

// read returns a recent measurement, or nil if the system provides none.
func (m *loadMeter) read() *machineLoad {
	if now := time.Now(); now.After(m.validUntil) {
		m.validUntil = now.Add(loadInterval)
		m.load = m.measure()
	}
	return m.load
}

func (m *loadMeter) measure() *machineLoad {
	// If a file is unreadable, scanning it fails.
	stat, _ := fs.ReadFile(m.proc, "stat")
	meminfo, _ := fs.ReadFile(m.proc, "meminfo")
	var user, nice, system, idle, iowait, irq, softirq, steal, totalKiB, availableKiB int64
	if !scanAfter(stat, "cpu ", &user, &nice, &system, &idle, &iowait, &irq, &softirq, &steal) ||
		!scanAfter(meminfo, "MemTotal:", &totalKiB) ||
		!scanAfter(meminfo, "MemAvailable:", &availableKiB) {
		return nil
	}
	usedKiB := max(0, totalKiB-availableKiB)
	totalTicks := user + nice + system + idle + iowait + irq + softirq + steal
	elapsed := totalTicks - m.totalTicks
	busy := max(0, elapsed-max(0, idle+iowait-m.idleTicks))
	m.totalTicks = totalTicks
	m.idleTicks = idle + iowait

	cpuPercent := busy * 100 / max(1, elapsed)
	memoryPercent := usedKiB * 100 / max(1, totalKiB)
	isOverloaded := max(cpuPercent, memoryPercent) > m.percentMax
	wasOverloaded := m.load != nil && m.load.isOverloaded
	if isOverloaded && !wasOverloaded {
		m.logger.Info("machine overloaded, pausing jobs with resources",
			"cpu_percent", cpuPercent, "memory_percent", memoryPercent)
	} else if wasOverloaded && !isOverloaded {
		m.logger.Info("machine recovered, resuming jobs with resources",
			"cpu_percent", cpuPercent, "memory_percent", memoryPercent)
	}
	cores := strings.Count(string(stat), "\ncpu")
	return &machineLoad{cores * 10 * int(cpuPercent), usedKiB << 10, isOverloaded}
}

// scanAfter reads the numbers that follow label, and reports whether it found them all.
func scanAfter(text []byte, label string, numbers ...any) bool {
	_, rest, _ := strings.Cut(string(text), label)
	_, err := fmt.Sscan(rest, numbers...)
	return err == nil
}
