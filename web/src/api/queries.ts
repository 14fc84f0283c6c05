import { QueryCache } from "@tanstack/react-query";
import { QueryClient, queryOptions, useQuery } from "@tanstack/react-query";
import { call, hasStatus, urlOf } from "./client";
import type { AnswerOf, Operation, ParamsOf } from "./types";

export const SESSION_KEY = "session";

export const cache: QueryClient = new QueryClient({
  queryCache: new QueryCache({
    onError(error, query) {
      if (hasStatus(error, 401) && query.queryKey[0] !== SESSION_KEY)
        void cache.invalidateQueries({ queryKey: [SESSION_KEY] }, { cancelRefetch: false });
    },
  }),
  // "always": a change must fail now, and not be sent by surprise when the network is back.
  defaultOptions: {
    queries: { retry: false, gcTime: 60_000, staleTime: 1000, networkMode: "always" },
    mutations: { networkMode: "always", gcTime: 0 },
  },
});

export const sessionQuery = (namespace?: string) =>
  queryOptions({ queryKey: [SESSION_KEY, namespace], queryFn: () => call("get /v1/session", {}) });

interface Options {
  enabled?: boolean;
  /** Milliseconds between reads, for what no event announces. */
  every?: number | false;
  /** Read again when events arrive. */
  live?: boolean;
}

export function useApi<O extends Operation & `get ${string}`>(
  operation: O,
  params: ParamsOf<O>,
  { enabled, every = 5000, live }: Options = {},
) {
  const options = queryOptions<AnswerOf<O>>({
    queryKey: [urlOf(operation, params)],
    queryFn: ({ signal }) => call(operation, params, undefined, { signal }),
    enabled,
    refetchInterval: every,
    meta: { live },
  });
  // Now and not in an effect, so that the node works while the page is built.
  if (enabled !== false && !cache.getQueryState(options.queryKey)) void cache.prefetchQuery(options);
  return useQuery(options);
}

/** Reads again whatever is on the screen. */
export const refresh = () => void cache.invalidateQueries();
