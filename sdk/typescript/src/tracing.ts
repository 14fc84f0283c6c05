interface SpanContext {
  traceId: string;
  spanId: string;
  traceFlags: number;
  isRemote?: boolean;
}

/**
 * The parts of `@opentelemetry/api` that the SDK uses. The application passes the module in, so
 * that the SDK has no dependencies.
 */
export interface OpenTelemetry {
  context: { active(): unknown; with<T>(context: never, run: () => T): T };
  trace: {
    getSpanContext(context: never): SpanContext | undefined;
    setSpanContext(context: never, span: SpanContext): unknown;
  };
}

const TRACEPARENT = /^00-(?!0{32})([\da-f]{32})-(?!0{16})([\da-f]{16})-([\da-f]{2})$/;

/** Returns the `traceparent` header of the active span, if there is one. */
export function activeTraceparent(api: OpenTelemetry | undefined): string | undefined {
  const span = api?.trace.getSpanContext(api.context.active() as never);
  const traceparent = span && `00-${span.traceId}-${span.spanId}-0${span.traceFlags & 1}`;
  return traceparent && TRACEPARENT.test(traceparent) ? traceparent : undefined;
}

/**
 * Calls `run` with the server's span as the parent of new spans. Keeps the active span if it is in
 * the same trace, as it is in an instrumented web framework.
 */
export function continueTrace<T>(
  api: OpenTelemetry | undefined,
  traceparent: string | undefined,
  run: () => T,
): T {
  if (!api) return run();
  const [, traceId, spanId, flags] = TRACEPARENT.exec(traceparent ?? "") ?? [];
  const active = api.context.active() as never;
  if (!traceId || !spanId || !flags || api.trace.getSpanContext(active)?.traceId === traceId)
    return run();
  const span = { traceId, spanId, traceFlags: parseInt(flags, 16), isRemote: true };
  return api.context.with(api.trace.setSpanContext(active, span) as never, run);
}
