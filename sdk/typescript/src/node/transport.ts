// An HTTP/1.1 client on plain sockets. `fetch` and `node:http` spend more CPU time on a small
// request than a node needs to store a job, so they would limit the rate of a sequential caller.
//
// Each request in flight has its own connection, so a long poll never delays a heartbeat.
// A request that finds none idle takes whichever is ready first: its new one, or one that becomes
// idle. A busy proxy can take seconds to accept a connection, while it serves those that it has.
// If each retry started another handshake, it would never catch up. So a handshake outlives its
// request as a "spare", and its connection serves a later one. While connecting is slow, few new
// connections start.
import { Buffer } from "node:buffer";
import * as http from "node:http";
import * as https from "node:https";
import * as net from "node:net";
import * as tls from "node:tls";

import {
  type HttpRequest,
  type HttpResponse,
  type TlsOptions,
  type Transport,
  networkError,
} from "../transport.js";
import { Alarm } from "../waiting.js";
import { ResponseParser } from "./response.js";

/**
 * How long an unused connection stays open. The client must close it before the server does, which
 * is after 10 s for a node, and after 5 s for some proxies.
 */
const IDLE_TIMEOUT_MS = 4_000;
/** How long a TLS handshake may take if no request waits for it. */
const HANDSHAKE_TIMEOUT_MS = 10_000;
/** How many more connections may be connecting than requests are waiting for one. */
const SPARE_MAX = 16;
/** While connecting takes this long, only `SLOW_OPENS_MAX` connections are opened at once. */
const SLOW_OPEN_MS = 500;
const SLOW_OPENS_MAX = 4;
/** Another starts this often, because a load balancer may have sent them all to a silent node. */
const SLOW_OPEN_INTERVAL_MS = 1_000;
/** All connections read into this buffer, and process its contents before the next read. */
const READ_BUFFER = Buffer.allocUnsafeSlow(64 << 10);

export class NodeTransport implements Transport {
  readonly #secureContext: tls.SecureContext | undefined;
  readonly #pools = new Map<string, Pool>();
  /** The most recently encoded headers. Most requests share one object. */
  #headers: HttpRequest["headers"] | undefined;
  #headerLines = "";

  constructor(options: TlsOptions | undefined) {
    this.#secureContext = options && tls.createSecureContext(options as tls.SecureContextOptions);
  }

  send(request: HttpRequest): Promise<HttpResponse> {
    return new Promise((resolve, reject) => {
      const { method, url, target, headers, body = "", attempt } = request;
      let pool = this.#pools.get(url);
      if (!pool) this.#pools.set(url, (pool = new Pool(new URL(url), this.#secureContext)));
      if (headers !== this.#headers) {
        this.#headerLines = encodeHeaders(headers);
        this.#headers = headers;
      }
      const length = method === "GET" ? "" : `Content-Length: ${Buffer.byteLength(body)}\r\n`;
      const message =
        `${method} ${pool.pathPrefix}${target} HTTP/1.1\r\n` +
        `Host: ${pool.host}\r\n${this.#headerLines}${length}\r\n${body}`;
      const now = performance.now();
      const connection = attempt.newConnection ? new Connection(pool) : pool.take(now);
      connection.send({
        request,
        message,
        deadline: now + attempt.timeout,
        maybeSent: false,
        resolve,
        reject,
      });
    });
  }

  closeIdleConnections(url: string): void {
    for (const connection of this.#pools.get(url)?.idle.splice(0) ?? []) connection.close();
  }

  /** Streams are rare and long-lived, so they use `node:http`. */
  stream(url: string, headers: Record<string, string>, signal: AbortSignal): Promise<Response> {
    return new Promise((resolve, reject) => {
      const options = { headers, signal, agent: false, secureContext: this.#secureContext };
      const request = (url.startsWith("https:") ? https : http).get(url, options, (response) => {
        const chunks: AsyncIterator<Buffer> = response[Symbol.asyncIterator]();
        const body = new ReadableStream<Uint8Array>({
          async pull(controller) {
            const { done, value } = await chunks.next();
            if (done) controller.close();
            else controller.enqueue(value);
          },
        });
        try {
          resolve(
            new Response(body, {
              status: response.statusCode,
              headers: response.headers as Record<string, string>,
            }),
          );
        } catch (error) {
          reject(error);
        }
      });
      request.on("error", (cause) => reject(new TypeError("request failed", { cause })));
    });
  }
}

function encodeHeaders(headers: Record<string, string>): string {
  let lines = "";
  for (const [name, untrimmed] of Object.entries(headers)) {
    const value = untrimmed.trim();
    // A line break would let the value add headers or a whole request. It may also be a secret, so
    // the error does not show it.
    if (/[^\t -~]/.test(value))
      throw new TypeError(
        `the value of the ${name} header must consist of printable ASCII characters`,
      );
    lines += `${name}: ${value}\r\n`;
  }
  return lines;
}

/** The connections to one node. */
class Pool {
  readonly host: string;
  readonly pathPrefix: string;
  /** Most recently used last, so that surplus connections time out. */
  readonly idle: Connection[] = [];
  /** Those that are still connecting, and whose request may use another. Oldest first. */
  readonly waiting = new Set<Connection>();
  /** Those that may not start to connect yet. Oldest first. */
  readonly #deferred = new Set<Connection>();
  /**
   * Those that have started to connect, oldest first. It omits those that a later one has
   * overtaken, because they are not waiting in the server's queue.
   */
  readonly #queued: Connection[] = [];
  /**
   * Whether the one that settled last was slow. Otherwise, all deferred ones would start as soon as
   * the server has accepted a few.
   */
  #wasSlow = false;
  readonly #alarm = new Alarm(() => this.#openDeferred());

  constructor(
    readonly url: URL,
    readonly secureContext: tls.SecureContext | undefined,
  ) {
    this.host = url.host;
    this.pathPrefix = url.pathname.replace(/\/$/, "");
  }

  take(now: number): Connection {
    for (let connection; (connection = this.idle.pop()); connection.close()) {
      // The idle timer is late if the process was suspended or the event loop was blocked.
      if (now < connection.deadline) return connection;
    }
    return new Connection(this);
  }

  /** Opens a connection as soon as the limit allows. */
  open(connection: Connection): void {
    this.#deferred.add(connection);
    this.#openDeferred();
  }

  /** Call this when a connection is no longer connecting. */
  settle(connection: Connection, isOpen: boolean): void {
    const index = this.#queued.indexOf(connection);
    if (index >= 0) {
      this.#wasSlow = performance.now() > connection.openedAt + SLOW_OPEN_MS;
      if (isOpen) this.#queued.splice(0, index + 1);
      else this.#queued.splice(index, 1);
    }
    this.#deferred.delete(connection);
    this.#openDeferred();
  }

  #openDeferred(): void {
    const queued = this.#queued;
    for (const connection of this.#deferred) {
      const now = performance.now();
      const isSlow =
        queued.length >= SLOW_OPENS_MAX &&
        (this.#wasSlow || now > queued[0]!.openedAt + SLOW_OPEN_MS);
      if (isSlow || queued.length >= this.waiting.size + SPARE_MAX) {
        const dueAt = queued.at(-1)!.openedAt + SLOW_OPEN_INTERVAL_MS;
        if (now < dueAt) return this.#alarm.setBy(dueAt);
      }
      this.#deferred.delete(connection);
      queued.push(connection);
      connection.open(now);
    }
    this.#alarm.clear();
  }
}

/** A request that is waiting for its response. */
interface Exchange {
  request: HttpRequest;
  message: string;
  /** A `performance.now()` value. */
  deadline: number;
  /** If the request gets its connection after this time, its timeout restarts. */
  slowAt?: number;
  /** Whether the request has been written to any connection. */
  maybeSent: boolean;
  resolve: (response: HttpResponse) => void;
  reject: (error: unknown) => void;
}

/** A connection with at most one request in flight. While idle, it lets the process exit. */
class Connection {
  /** When the current request times out, or else when the idle connection is closed. */
  deadline = Infinity;
  /** When it started to connect. */
  openedAt = Infinity;
  readonly #pool: Pool;
  /** Unset until the pool lets it connect. */
  #socket: net.Socket | undefined;
  readonly #alarm = new Alarm(() => this.#checkDeadline(), { keepsAlive: false });
  #state: "connecting" | "new" | "reused" = "connecting";
  #exchange: Exchange | undefined;
  /** Set once the first byte of the response has arrived. */
  #response: ResponseParser | undefined;

  constructor(pool: Pool) {
    this.#pool = pool;
  }

  open(now: number): void {
    const pool = this.#pool;
    const isSecure = pool.url.protocol === "https:";
    const host = pool.url.hostname.replace(/^\[|\]$/g, "");
    const onread = {
      buffer: READ_BUFFER,
      callback: (length: number) => {
        this.#read(READ_BUFFER.subarray(0, length));
        return true;
      },
    };
    const options = {
      host,
      port: Number(pool.url.port) || (isSecure ? 443 : 80),
      autoSelectFamily: true,
      onread,
    };
    const socket = isSecure
      ? tls.connect({
          ...options,
          servername: net.isIP(host) ? undefined : host,
          secureContext: pool.secureContext,
        })
      : net.connect(options);
    this.#socket = socket;
    this.openedAt = now;
    socket.once(isSecure ? "secureConnect" : "connect", () => {
      socket.setNoDelay();
      this.#state = "new";
      pool.waiting.delete(this);
      pool.settle(this, true);
      if (this.#exchange) this.#write();
      else this.#release();
    });
    // A spare gets more time for its handshake.
    if (isSecure) socket.once("connect", () => this.#exchange ?? this.#becomeSpare());
    socket.on("error", (error) => this.#disconnected(error));
    socket.on("end", () => {
      if (this.#response?.end()) this.#complete(this.#response);
      else this.#disconnected(new Error("the server closed the connection"));
    });
  }

  send(exchange: Exchange): void {
    this.#exchange = exchange;
    this.#socket?.ref();
    exchange.request.attempt.abort = this.#abort;
    if (this.#state !== "connecting") return this.#write();
    const { connectTimeout, newConnection, timeoutAfterWait } = exchange.request.attempt;
    if (!newConnection) this.#pool.waiting.add(this);
    if (timeoutAfterWait) exchange.slowAt ??= performance.now() + timeoutAfterWait / 3;
    this.#setDeadline(Math.min(exchange.deadline, performance.now() + connectTimeout));
    this.#pool.open(this);
  }

  close(): void {
    this.#socket?.destroy();
    this.#alarm.clear();
    if (this.#state === "connecting") this.#pool.settle(this, false);
    const index = this.#pool.idle.indexOf(this);
    if (index >= 0) this.#pool.idle.splice(index, 1);
  }

  #write(): void {
    const exchange = this.#exchange;
    if (!exchange) return;
    // A timeout closes the connection. While connections are scarce, each would otherwise go to the
    // request that has the least time left, and be lost.
    const { timeoutAfterWait } = exchange.request.attempt;
    if (timeoutAfterWait && exchange.slowAt && performance.now() > exchange.slowAt) {
      exchange.deadline = performance.now() + timeoutAfterWait;
      exchange.slowAt = Infinity;
    }
    this.#setDeadline(exchange.deadline);
    exchange.maybeSent = true;
    this.#socket!.write(exchange.message);
  }

  #read(data: Buffer): void {
    if (!this.#exchange) return this.close();
    const { attempt } = this.#exchange.request;
    attempt.isResponding = true;
    const timeout = attempt.onProgress?.();
    if (timeout) this.#setDeadline(performance.now() + timeout);
    const response = (this.#response ??= new ResponseParser());
    try {
      if (response.read(data)) this.#complete(response);
    } catch (error) {
      this.#fail(error as Error);
    }
  }

  #complete(response: ResponseParser): void {
    this.#takeExchange()?.resolve(response);
    // A server can reject a request before it has read all of it.
    if (!response.keepAlive || this.#socket!.writableLength) return this.close();
    this.#release();
  }

  #release(): void {
    this.#state = "reused";
    this.#socket!.unref();
    this.#setDeadline(performance.now() + IDLE_TIMEOUT_MS);
    this.#pool.idle.push(this);
    // First let the caller see the response. It may cancel a waiting request, or leave this node.
    if (this.#pool.waiting.size) setImmediate(() => this.#serveWaiting());
  }

  /** If still idle, takes over the request that has waited longest for a connection. */
  #serveWaiting(): void {
    const [connecting] = this.#pool.waiting;
    const index = this.#pool.idle.indexOf(this);
    if (!connecting || index < 0) return;
    this.#pool.idle.splice(index, 1);
    this.send(connecting.#takeExchange()!);
    // It continues, or the pool would never grow if a handshake takes longer than a request.
    connecting.#becomeSpare();
  }

  /** Continues to connect without a request. */
  #becomeSpare(): void {
    if (!this.#socket) return this.close();
    this.#socket.unref();
    // An unfinished TCP connection keeps the process alive.
    const timeout = this.#socket.connecting ? IDLE_TIMEOUT_MS : HANDSHAKE_TIMEOUT_MS;
    this.#setDeadline(this.openedAt + timeout);
  }

  #disconnected(error: Error): void {
    // The server may have closed the idle connection just as the request was sent.
    const shouldResend =
      this.#state === "reused" && !this.#response && this.#exchange?.request.idempotent;
    if (!shouldResend) return this.#fail(error);
    this.close();
    new Connection(this.#pool).send(this.#takeExchange()!);
  }

  readonly #abort = (): void => this.#giveUp(new Error("request aborted"));

  #setDeadline(deadline: number): void {
    this.deadline = deadline;
    this.#alarm.setBy(deadline);
  }

  #checkDeadline(): void {
    if (performance.now() < this.deadline) this.#alarm.setBy(this.deadline);
    else
      this.#giveUp(
        new Error(this.#state === "connecting" ? "connection timed out" : "request timed out"),
      );
  }

  /** Ends an aborted or overdue request. A handshake in progress continues as a spare. */
  #giveUp(error: Error): void {
    // An unfinished TCP connection costs the server nothing, and would keep the process alive.
    const isInHandshake = this.#state === "connecting" && this.#socket?.connecting === false;
    if (!this.#exchange || !isInHandshake) return this.#fail(error);
    this.#reject(error);
    this.#becomeSpare();
  }

  #fail(error: Error): void {
    this.close();
    this.#reject(error);
  }

  /** Rejects the request in flight, if any. */
  #reject(error: NodeJS.ErrnoException): void {
    const exchange = this.#takeExchange();
    exchange?.reject(
      networkError(
        `${exchange.request.url}: ${error.message || error.code}`,
        exchange.maybeSent,
        error,
      ),
    );
  }

  #takeExchange(): Exchange | undefined {
    const exchange = this.#exchange;
    if (exchange) exchange.request.attempt.abort = undefined;
    this.#exchange = this.#response = undefined;
    this.#pool.waiting.delete(this);
    return exchange;
  }
}
