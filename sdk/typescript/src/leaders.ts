import type { Node, NodeList } from "./nodes.js";
import type { components } from "./openapi.js";

type SlotLeader = components["schemas"]["SlotLeader"];

const REFRESH_MS = 2_000;
/** Limits the memory of a client that uses many queues. */
const TABLES_MAX = 256;

/**
 * Knows which node stores each slot's tasks, or each slot's jobs of a queue, so that a batch need
 * not be forwarded. An outdated table costs only time.
 */
export class Leaders {
  readonly #tables = new Map<string, { leaders: SlotLeader[]; refreshAt: number }>();

  constructor(private readonly nodes: NodeList) {}

  /**
   * Returns the node for a batch, if it is configured and has not failed recently. If `update` is
   * set, the batch must ask for the leaders, and pass them to it.
   */
  route(
    tableName: string,
    slot: number,
  ): { node?: Node; update?: (leaders: SlotLeader[]) => void } {
    if (this.nodes.length === 1) return {};
    if (this.#tables.size > TABLES_MAX) this.#tables.clear();
    const table = this.#tables.get(tableName) ?? { leaders: [], refreshAt: -Infinity };
    this.#tables.set(tableName, table);
    let position = slot % table.leaders.reduce((sum, { slots }) => sum + slots, 0);
    const url = table.leaders.find(({ slots }) => (position -= slots) < 0)?.url;
    const node = url ? this.nodes.findHealthy(url) : undefined;
    const now = performance.now();
    if (now < table.refreshAt) return { node };
    table.refreshAt = now + REFRESH_MS;
    return { node, update: (leaders) => (table.leaders = leaders) };
  }
}
