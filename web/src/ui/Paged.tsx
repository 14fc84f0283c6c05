import type { UseQueryResult } from "@tanstack/react-query";
import type { ComponentProps } from "react";
import { go, queryString, refined, route } from "../lib/route";
import { t } from "../texts";
import { Loaded } from "./Loaded";
import { Empty } from "./Page";
import { Table } from "./Table";

export const PAGE_ROWS = 50;

interface Cursors {
  next?: string | null;
  previous?: string | null;
}

/** The page that the address asks for. */
export const usePaging = () => ({ limit: PAGE_ROWS, cursor: route.use().search.cursor });

/**
 * Buttons to the neighbouring pages. Where the API only goes forwards, the way back is kept in the browser's history.
 */
export function Pager({ next, previous }: Cursors) {
  const { cursor = "", at } = route.use().search;
  const trail: string[] = history.state?.trail ?? [];
  const back = previous ?? trail.at(-1);
  const turn = (to: string, trail: string[]) => {
    go(refined({ cursor: to, at: undefined }), { trail });
    scrollTo(0, 0);
  };
  if (!next && !cursor && !at) return null;
  return (
    <div className="actions">
      <button disabled={!cursor && !at} onClick={() => turn("", [])}>
        {t.first}
      </button>
      <button disabled={back === undefined} onClick={() => turn(back!, trail.slice(0, -1))}>
        {t.previous}
      </button>
      <button disabled={!next} onClick={() => turn(next!, previous || at ? [] : [...trail, cursor])}>
        {t.next}
      </button>
    </div>
  );
}

type Props<T, Row> = Omit<ComponentProps<typeof Table<Row>>, "rows"> & {
  query: UseQueryResult<T>;
  rows: (page: T) => Row[];
};

/** One page of a list. */
export function Paged<T extends Cursors, Row>({ query, rows, empty, ...table }: Props<T, Row>) {
  const { namespace: _namespace, step: _step, ...filters } = route.use().search;
  const filter = queryString(filters);
  const instead = (page: T) =>
    page.next ? <Empty text={t.nothingYet} /> : filter ? <Empty text={t.nothingMatches} /> : empty;
  return (
    <Loaded query={query}>
      {(page) => (
        <>
          <Table key={filter} rows={rows(page)} empty={instead(page)} {...table} />
          <Pager next={page.next} previous={page.previous} />
        </>
      )}
    </Loaded>
  );
}
