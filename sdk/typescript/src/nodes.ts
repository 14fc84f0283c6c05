/** How long calls avoid a silent node: one that has stopped responding. See hedging.ts. */
const AVOID_SILENT_MS = 10_000;
/** How long batches avoid a leader that has failed. It may be reachable only for other nodes. */
const AVOID_FAILED_MS = 60_000;
/** With a single address, how many new connections are tried before a failure is believed. */
export const RECONNECTS_MAX = 2;

/** Times are `performance.now()` values. */
export interface Node {
  /** Has no trailing slash. */
  readonly url: string;
  respondedAt: number;
  /** When the node was last found to be silent. */
  silentAt: number;
  /** When the node was last found to be down. */
  failedAt: number;
  /** Whether responses come through an HTTP proxy, which picks a node for each request. */
  isProxy: boolean;
}

/** The configured nodes. Calls start at the current node, until it fails or loses to a hedge. */
export class NodeList {
  readonly #nodes: Node[];
  readonly #rejections = new WeakMap<Error, Node>();
  current: Node;

  constructor(
    urls: readonly string[],
    private readonly closeIdleConnections: (url: string) => void,
  ) {
    if (!urls.length) throw new TypeError("url must contain at least one node address");
    for (const url of urls) {
      // The credentials would not be sent, and error messages would show them.
      if (/^\w+:\/\/[^/]*@/.test(url))
        throw new TypeError("url must not contain credentials; set client and password, or key");
      if (!/^https?:\/\//.test(url)) {
        throw new TypeError(`invalid url "${url}": it must start with http:// or https://`);
      }
    }
    this.#nodes = urls.map((url) => ({
      url: url.replace(/\/+$/, ""),
      respondedAt: -Infinity,
      silentAt: -Infinity,
      failedAt: -Infinity,
      isProxy: false,
    }));
    this.current = this.#nodes[0]!;
  }

  get length(): number {
    return this.#nodes.length;
  }

  /** Returns the configured node that a redirect's `location` points to, unless it is silent. */
  find(location: string): Node | undefined {
    return this.#nodes.find((node) => location.startsWith(`${node.url}/v1/`) && !isSilent(node));
  }

  findHealthy(url: string): Node | undefined {
    const since = performance.now() - AVOID_FAILED_MS;
    return this.#nodes.find(
      (node) => node.url === url && Math.max(node.failedAt, node.silentAt) < since,
    );
  }

  /** Returns the node after `previous`. It avoids the `excluded` nodes, and then silent ones. */
  next(previous: Node, excluded: Node[]): Node {
    const start = this.#nodes.indexOf(previous) + 1;
    const ordered = [...this.#nodes.slice(start), ...this.#nodes.slice(0, start)];
    const allowed = ordered.filter((node) => !excluded.includes(node));
    return allowed.find((node) => !isSilent(node)) ?? allowed[0] ?? ordered[0]!;
  }

  /**
   * Switches from a failed node to the next, unless a concurrent call already did. If the node
   * `isDown`, and not just busy, even a silent node is a better choice. With
   * `keepsConnections`, the failure says nothing about the open connections.
   */
  failOver(node: Node, isDown: boolean, keepsConnections = false): void {
    if (isDown) node.failedAt = performance.now();
    if (node === this.current) this.current = this.next(node, isDown ? [node] : []);
    // The only address may be a load balancer, where a new connection can reach another node.
    if (isDown && !keepsConnections && this.length === 1) this.closeIdleConnections(node.url);
  }

  recordRejection(error: Error, node: Node): void {
    this.#rejections.set(error, node);
  }

  /**
   * Whether a rejection has come from two addresses, or on several connections to the only one. If
   * not, the next call goes elsewhere.
   *
   * @param rejectedBy The nodes of the earlier rejections. This method adds to it.
   */
  isConfirmed(error: Error, rejectedBy: Node[]): boolean {
    const node = this.#rejections.get(error);
    if (!node) return true;
    const isRepeated =
      this.length === 1
        ? rejectedBy.length >= RECONNECTS_MAX
        : rejectedBy.some((other) => other !== node);
    if (isRepeated) return true;
    if (this.length === 1 || !rejectedBy.length) rejectedBy.push(node);
    this.failOver(node, true);
    return false;
  }

  markSilent(node: Node): void {
    node.silentAt = performance.now();
    this.closeIdleConnections(node.url);
  }
}

function isSilent({ respondedAt, silentAt }: Node): boolean {
  return silentAt > respondedAt && performance.now() < silentAt + AVOID_SILENT_MS;
}
