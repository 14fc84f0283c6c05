import type { UseQueryResult } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { ApiError, hasStatus } from "../api/client";
import { t } from "../texts";

/** What went wrong, and what to do. */
export function Failure({ error }: { error: Error | null }) {
  if (!error) return null;
  return (
    <div role="alert" className="notice bad">
      <strong>{error.message}</strong>
      {error instanceof ApiError && <p>{error.problem.advice}</p>}
    </div>
  );
}

/**
 * The answer to a query. While the node is out of reach the last answer stays, with the error below it, where it moves
 * nothing.
 */
export function Loaded<T>({ query, children }: { query: UseQueryResult<T>; children: (data: T) => ReactNode }) {
  const error = useLastError(query);
  if (query.data === undefined && !error)
    return (
      <div className="loading" aria-busy>
        {t.loading}
      </div>
    );
  return (
    <>
      {query.data !== undefined && !hasStatus(error, 404) && children(query.data)}
      <Failure error={error} />
    </>
  );
}

/** The error of a query, also while it is tried again, during which a query without data forgets it. */
export function useLastError(query: UseQueryResult<unknown>): Error | null {
  const [last, setLast] = useState(query.error);
  if (query.error && query.error !== last) setLast(query.error);
  return query.error ?? (query.isPending && query.errorUpdateCount > 0 ? last : null);
}
