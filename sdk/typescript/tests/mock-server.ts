import { Boomerang, type BoomerangOptions } from "../src/index.js";
import { CLIENT_OPTIONS, eventually } from "./servers.js";

export interface MockRequest {
  host: string;
  path: string;
  headers: Record<string, string>;
  body: any;
  signal: AbortSignal;
  respond: (body: unknown) => void;
  /** Responds with a problem that has this code. */
  reject: (code: string) => void;
  /** Fails the request as a broken connection would. */
  disconnect: () => void;
}

export const problem = (code: string, extra = {}) => ({
  type: "",
  title: "",
  status: 400,
  detail: code,
  advice: "",
  code,
  ...extra,
});

/** A `fetch` replacement that holds each request until the test responds to it. */
export class MockServer {
  readonly client: Boomerang;
  /** The requests that `next` has not returned yet. */
  readonly requests: MockRequest[] = [];
  /** Called with each request. If it returns true, the request is not added to `requests`. */
  handle: (request: MockRequest) => boolean = () => false;

  constructor(options: BoomerangOptions = {}) {
    this.client = new Boomerang({
      url: "http://one",
      ...CLIENT_OPTIONS,
      onRetry: () => {},
      ...options,
      fetch: this.#fetch,
    });
  }

  async next(): Promise<MockRequest> {
    await eventually(() => this.requests.length);
    return this.requests.shift()!;
  }

  readonly #fetch: typeof fetch = (url, { body, headers, signal } = {}) =>
    new Promise((resolve, reject) => {
      signal?.addEventListener("abort", () => reject(signal.reason));
      const { host, pathname: path } = new URL(String(url));
      const request: MockRequest = {
        host,
        path,
        headers: headers as Record<string, string>,
        body: body && JSON.parse(String(body)),
        signal: signal!,
        respond: (response) => resolve(Response.json(response)),
        reject: (code) =>
          resolve(
            Response.json(problem(code), {
              status: 400,
              headers: { "Content-Type": "application/problem+json" },
            }),
          ),
        disconnect: () => reject(new TypeError("fetch failed")),
      };
      if (!this.handle(request)) this.requests.push(request);
    });
}
