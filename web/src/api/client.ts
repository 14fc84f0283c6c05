import { useState } from "react";
import { observeServerDate } from "../lib/clock";
import { parseResponse } from "../lib/json";
import { queryString, route, type QueryParams } from "../lib/route";
import { t } from "../texts";
import type { ResponseOf, Api, BodyOf, Operation, ParamsOf } from "./types";

const RESPONSE_TIMEOUT_MS = 30_000;

/** An error response from the server. Status 0 means that no response arrived. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    readonly problem: Partial<Api["Problem"]>,
  ) {
    super(problem.code === "too_late" && problem.attempt ? t.tooLate(problem.attempt) : problem.detail);
  }
}

export const hasStatus = (error: unknown, status: number) => error instanceof ApiError && error.status === status;

/** Builds the URL of an operation in the current namespace, relative to the page. */
export function urlOf<O extends Operation>(operation: O, params: ParamsOf<O>): string {
  const search: QueryParams = { namespace: route.get().search.namespace, ...(params as QueryParams) };
  const path = operation.replace(/^\w+ \//, "").replace(/\{(\w+)\}/g, (_, name: string) => {
    const value = encodeURIComponent(String(search[name]));
    delete search[name];
    return value;
  });
  return path + queryString(search);
}

export async function errorFromResponse(response: Response): Promise<ApiError> {
  // An error from a proxy may not have a JSON body.
  const problem = await response.json().catch(() => ({}));
  return new ApiError(response.status, { detail: t.httpError(response.status), ...problem });
}

interface Options {
  headers?: Record<string, string>;
  signal?: AbortSignal;
  /** Raw request body, sent instead of JSON. */
  text?: string;
}

export async function call<O extends Operation>(
  operation: O,
  params: ParamsOf<O>,
  body?: BodyOf<O>,
  { headers, signal, text }: Options = {},
): Promise<ResponseOf<O>> {
  const method = operation.slice(0, operation.indexOf(" ")).toUpperCase();
  const timeout = AbortSignal.timeout(RESPONSE_TIMEOUT_MS);
  const throwNoResponse = (): never => {
    throw new ApiError(0, {
      detail: t.noResponse,
      advice: method === "GET" ? t.noResponseReadAdvice : t.noResponseWriteAdvice,
    });
  };
  const response = await fetch(urlOf(operation, params), {
    method,
    headers: { ...(body !== undefined && { "Content-Type": "application/json" }), ...headers },
    body: text ?? JSON.stringify(body),
    signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
  }).catch(throwNoResponse);
  if (!response.ok) throw await errorFromResponse(response);
  observeServerDate(response.headers.get("Date"));
  const responseText = await response.text().catch(throwNoResponse);
  return (responseText ? parseResponse(responseText) : undefined) as ResponseOf<O>;
}

/**
 * Returns request options with an idempotency key that is fixed for the component's lifetime, so
 * that resubmitting a form does not execute the request twice.
 */
export function useIdempotencyKey(): Options {
  const [key] = useState(() => crypto.getRandomValues(new Uint32Array(4)).join("-"));
  return { headers: { "Idempotency-Key": key } };
}
