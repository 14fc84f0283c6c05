// Client types for destinations: named endpoints that callbacks refer to.
import type { components } from "./openapi.js";
import type { Duration } from "./times.js";
import { parseTime } from "./types.js";

type Wire = components["schemas"];

/** Settings for `putDestination`. Limits apply to the whole cluster, and 0 means unlimited. */
export interface DestinationSettings {
  /** An `http`, `https`, `grpc`, `tcp` or `udp` URL without credentials. */
  url: string;
  /** HTTP only: the method for callbacks that set none. Default: `POST`. */
  method?: string;
  /** The timeout for callbacks that set none. */
  timeout?: Duration;
  /** Signing secrets. Each delivery carries one signature per secret, which allows rotation. */
  secrets?: readonly string[];
  /** Additional HTTP request headers. */
  headers?: Record<string, string>;
  /** Maximum number of attempts per `ratePeriod`, which defaults to 1 s. */
  rateLimit?: number;
  ratePeriod?: Duration;
  /** Maximum number of attempts in flight. */
  concurrency?: number;
  /** The clients that may use the destination, or `*` for all clients of the namespace. */
  allowedClients?: readonly string[];
}

/** A stored destination, without its secrets and header values. */
export interface Destination {
  name: string;
  url: string;
  method: string | undefined;
  timeout: string | undefined;
  rateLimit: number;
  ratePeriod: string;
  concurrency: number;
  allowedClients: string[];
  headerNames: string[];
  secretCount: number;
  paused: boolean;
  updated: Date;
}

export function parseDestination(wire: Wire["Destination"]): Destination {
  return {
    name: wire.name,
    url: wire.url,
    method: wire.method,
    timeout: wire.timeout ?? undefined,
    rateLimit: wire.rate_limit,
    ratePeriod: wire.rate_period,
    concurrency: wire.concurrency,
    allowedClients: wire.allowed_clients,
    headerNames: wire.header_names,
    secretCount: wire.secret_count,
    paused: wire.paused,
    updated: parseTime(wire.updated),
  };
}
