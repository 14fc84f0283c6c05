// Client types for destinations: named endpoints that callbacks refer to.
import type { components } from "./openapi.js";
import type { Duration } from "./times.js";
import { parseTime } from "./types.js";

type Wire = components["schemas"];

/** Settings for `putDestination`. Limits apply to the whole cluster, and 0 means unlimited. */
export interface DestinationSettings {
  /** An `http`, `https`, `grpc`, `tcp` or `udp` URL, or a broker's, without credentials. */
  url: string;
  /** HTTP only: the method for callbacks that set none. Default: `POST`. */
  method?: string;
  /** The timeout for callbacks that set none. */
  timeout?: Duration;
  /** Signing secrets. Each delivery carries one signature per secret, which allows rotation. */
  secrets?: readonly string[];
  /** Additional headers of an HTTP request or a broker's message. */
  headers?: Record<string, string>;
  /** Brokers only: `username` and `password` (and for Kafka `mechanism`), `token` or `nkey`. */
  credentials?: {
    username?: string;
    password?: string;
    mechanism?: string;
    token?: string;
    nkey?: string;
  };
  /** Brokers only: PEM texts of the root certificates, and of a client certificate and its key. */
  tls?: { ca?: string; cert?: string; key?: string };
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
  /** Which broker credentials and TLS settings are stored, such as `password` or `tls.ca`. */
  credentialNames: string[];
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
    credentialNames: wire.credential_names ?? [],
    paused: wire.paused,
    updated: parseTime(wire.updated),
  };
}
