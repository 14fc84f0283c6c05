import { useState } from "react";
import { parseAnswer } from "../lib/json";
import { queryString, route, type Search } from "../lib/route";
import { t } from "../texts";
import type { AnswerOf, Api, BodyOf, Operation, ParamsOf } from "./types";

const ANSWER_WITHIN_MS = 30_000;

/** A refusal by the node, or with status 0 the lack of any answer. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    readonly problem: Partial<Api["Problem"]>,
  ) {
    super(problem.code === "too_late" && problem.attempt ? t.tooLate(problem.attempt) : problem.detail);
  }
}

export const hasStatus = (error: unknown, status: number) => error instanceof ApiError && error.status === status;

/** The URL of an operation in the current namespace, relative to the page. */
export function urlOf<O extends Operation>(operation: O, params: ParamsOf<O>): string {
  const search: Search = { namespace: route.get().search.namespace, ...(params as Search) };
  const path = operation.replace(/^\w+ \//, "").replace(/\{(\w+)\}/g, (_, name: string) => {
    const value = encodeURIComponent(String(search[name]));
    delete search[name];
    return value;
  });
  return path + queryString(search);
}

export async function refusalOf(response: Response): Promise<ApiError> {
  // A proxy in between answers in its own way.
  const problem = await response.json().catch(() => ({}));
  return new ApiError(response.status, { detail: t.badStatus(response.status), ...problem });
}

interface Options {
  headers?: Record<string, string>;
  signal?: AbortSignal;
  /** Sent instead of a JSON body. */ text?: string;
}

export async function call<O extends Operation>(
  operation: O,
  params: ParamsOf<O>,
  body?: BodyOf<O>,
  { headers, signal, text }: Options = {},
): Promise<AnswerOf<O>> {
  const method = operation.slice(0, operation.indexOf(" ")).toUpperCase();
  const timeout = AbortSignal.timeout(ANSWER_WITHIN_MS);
  const unanswered = (): never => {
    throw new ApiError(0, { detail: t.unanswered, advice: method === "GET" ? t.unansweredRead : t.unansweredWrite });
  };
  const response = await fetch(urlOf(operation, params), {
    method,
    headers: { ...(body !== undefined && { "Content-Type": "application/json" }), ...headers },
    body: text ?? JSON.stringify(body),
    signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
  }).catch(unanswered);
  if (!response.ok) throw await refusalOf(response);
  const answer = await response.text().catch(unanswered);
  return (answer ? parseAnswer(answer) : undefined) as AnswerOf<O>;
}

/** Options under which a request is carried out once, however often a form is submitted. */
export function useOnce(): Options {
  const [key] = useState(() => crypto.getRandomValues(new Uint32Array(4)).join("-"));
  return { headers: { "Idempotency-Key": key } };
}
