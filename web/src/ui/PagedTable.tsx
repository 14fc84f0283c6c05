import type { UseQueryResult } from "@tanstack/react-query";
import type { ComponentProps } from "react";
import { navigate, queryString, linkWithParams, route } from "../lib/route";
import { t } from "../texts";
import { QueryView } from "./QueryView";
import { EmptyState } from "./Page";
import { Table } from "./Table";

export const PAGE_SIZE = 50;

interface Cursors {
  next?: string | null;
  previous?: string | null;
}

/** The request parameters for the page that the URL selects. */
export const usePaging = () => ({ limit: PAGE_SIZE, cursor: route.use().search.cursor });

/**
 * First, Previous and Next buttons. Some endpoints return no `previous` cursor, so the cursors of
 * earlier pages are saved as `trail` in the browser's history state.
 */
export function Pager({ next, previous }: Cursors) {
  const { cursor = "", at } = route.use().search;
  const trail: string[] = history.state?.trail ?? [];
  const previousCursor = previous ?? trail.at(-1);
  const goToPage = (to: string, trail: string[]) => {
    navigate(linkWithParams({ cursor: to, at: undefined }), { trail });
    scrollTo(0, 0);
  };
  if (!next && !cursor && !at) return null;
  return (
    <div className="actions">
      <button disabled={!cursor && !at} onClick={() => goToPage("", [])}>
        {t.first}
      </button>
      <button disabled={previousCursor === undefined} onClick={() => goToPage(previousCursor!, trail.slice(0, -1))}>
        {t.previous}
      </button>
      <button disabled={!next} onClick={() => goToPage(next!, previous || at ? [] : [...trail, cursor])}>
        {t.next}
      </button>
    </div>
  );
}

type Props<T, Row> = Omit<ComponentProps<typeof Table<Row>>, "rows"> & {
  query: UseQueryResult<T>;
  rows: (page: T) => Row[];
};

/** A table with one page of a list query, followed by pagination buttons. */
export function PagedTable<T extends Cursors, Row>({ query, rows, empty, ...table }: Props<T, Row>) {
  const { id, search } = route.use();
  // On the page of one object, the other parameters do not filter this table.
  const filter = queryString(id ? { cursor: search.cursor } : { ...search, namespace: undefined });
  const emptyState = (page: T) =>
    page.next ? <EmptyState text={t.noMatchesOnPage} /> : filter ? <EmptyState text={t.noMatches} /> : empty;
  return (
    <QueryView query={query}>
      {(page) => (
        <>
          <Table key={filter} rows={rows(page)} empty={emptyState(page)} {...table} />
          <Pager next={page.next} previous={page.previous} />
        </>
      )}
    </QueryView>
  );
}
