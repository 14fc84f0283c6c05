import { QueryCache } from "@tanstack/react-query";
import { QueryClient, queryOptions, useQuery } from "@tanstack/react-query";
import { useEffect, useRef } from "react";
import { call, hasStatus, urlOf } from "./client";
import type { ResponseOf, Operation, ParamsOf } from "./types";

export const SESSION_KEY = "session";

export const cache: QueryClient = new QueryClient({
  queryCache: new QueryCache({
    onError(error, query) {
      if (hasStatus(error, 401) && query.queryKey[0] !== SESSION_KEY)
        void cache.invalidateQueries({ queryKey: [SESSION_KEY] }, { cancelRefetch: false });
    },
  }),
  // With networkMode "always", an offline write fails immediately. By default it would be queued
  // and sent unexpectedly when the network returns.
  defaultOptions: {
    queries: { retry: false, gcTime: 60_000, staleTime: 1000, networkMode: "always" },
    mutations: { networkMode: "always", gcTime: 0 },
  },
});

export const sessionQuery = (namespace?: string) =>
  queryOptions({ queryKey: [SESSION_KEY, namespace], queryFn: () => call("get /v1/session", {}) });

interface Options {
  enabled?: boolean;
  /** Polling interval, for changes that emit no event. Defaults to 5000. `false` disables it. */
  pollMs?: number | false;
  /** Also refetch when server events arrive. */
  live?: boolean;
}

export function useApi<O extends Operation & `get ${string}`>(
  operation: O,
  params: ParamsOf<O>,
  { enabled, pollMs = 5000, live }: Options = {},
) {
  const options = queryOptions<ResponseOf<O>>({
    queryKey: [urlOf(operation, params)],
    queryFn: ({ signal }) => call(operation, params, undefined, { signal }),
    enabled,
    refetchInterval: pollMs,
    meta: { live },
  });
  // Fetch during render instead of in an effect, so that the request overlaps with rendering.
  if (enabled !== false && !cache.getQueryState(options.queryKey)) void cache.prefetchQuery(options);
  return useQuery(options);
}

/**
 * Refetches a query when `version` changes, so that it keeps up with the query that `version` comes
 * from.
 */
export function useRefetchOnChange({ refetch }: { refetch(): unknown }, version: string | number) {
  const fetchedVersion = useRef(version);
  useEffect(() => {
    if (fetchedVersion.current !== version) void refetch();
    fetchedVersion.current = version;
  }, [version, refetch]);
}

/** Invalidates all cached queries and refetches those in use. */
export const refresh = () => void cache.invalidateQueries();
