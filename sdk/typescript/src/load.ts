// Measures the machine's CPU and memory use.
import type { Logger } from "./log.js";
import { platform } from "./platform.js";

/** Minimum time between measurements. CPU use is the average since the previous one. */
const INTERVAL_MS = 1_000;

interface MachineLoad {
  usage: { cpuMillis: number; memoryBytes: number };
  isOverloaded: boolean;
}

export class LoadMeter {
  #load: MachineLoad | undefined;
  #validUntil = -Infinity;
  #totalTicks = 0;
  #idleTicks = 0;

  constructor(
    private readonly percentMax: number,
    private readonly log: Logger,
  ) {}

  /** Returns a recent measurement, or `undefined` if the system provides none. */
  read(): MachineLoad | undefined {
    if (performance.now() >= this.#validUntil) {
      this.#validUntil = performance.now() + INTERVAL_MS;
      this.#load = this.#measure();
    }
    return this.#load;
  }

  #measure(): MachineLoad | undefined {
    const stat = platform.readProc?.("stat") ?? "";
    const meminfo = platform.readProc?.("meminfo") ?? "";
    const totalKib = Number(/^MemTotal:\s+(\d+)/m.exec(meminfo)?.[1]);
    const usedKib = Math.max(0, totalKib - Number(/^MemAvailable:\s+(\d+)/m.exec(meminfo)?.[1]));
    // User, nice, system, idle, iowait, irq, softirq and steal.
    const ticks = stat.split(/\s+/, 9).slice(1).map(Number);
    const totalTicks = ticks.reduce((sum, count) => sum + count, 0);
    const idleTicks = Number(ticks[3]) + Number(ticks[4]);
    if (Number.isNaN(usedKib + totalTicks + idleTicks)) return undefined;
    const elapsed = totalTicks - this.#totalTicks;
    const busy = Math.max(0, elapsed - Math.max(0, idleTicks - this.#idleTicks));
    this.#totalTicks = totalTicks;
    this.#idleTicks = idleTicks;

    const cpuPercent = Math.floor((busy * 100) / Math.max(1, elapsed));
    const memoryPercent = Math.floor((usedKib * 100) / Math.max(1, totalKib));
    const isOverloaded = Math.max(cpuPercent, memoryPercent) > this.percentMax;
    if (isOverloaded !== (this.#load?.isOverloaded ?? false)) {
      const change = isOverloaded ? "overloaded; pausing" : "recovered; resuming";
      this.log({
        level: isOverloaded ? "warning" : "info",
        message: `machine ${change} jobs with resources`,
        fields: { cpuPercent, memoryPercent },
      });
    }
    const cores = stat.split("\ncpu").length - 1;
    return {
      usage: { cpuMillis: cores * 10 * cpuPercent, memoryBytes: usedKib * 1_024 },
      isOverloaded,
    };
  }
}
