import { createStore } from "./store";

export type Search = Record<string, string | number | boolean | string[] | null | undefined>;

/** A query string with its question mark; empty values are left out. */
export function queryString(search: Search): string {
  const query = new URLSearchParams();
  for (const [name, values] of Object.entries(search)) {
    for (const value of [values].flat()) if (value != null && value !== "") query.append(name, String(value));
  }
  return query.size ? `?${query}` : "";
}

function decode(part: string) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

function read() {
  const [, path = "", query] = /^#([^?]*)(.*)$/.exec(location.hash) ?? [];
  const [, page = "", id = ""] = path.split("/").map(decode);
  const search: Record<string, string | undefined> = Object.fromEntries(new URLSearchParams(query));
  return { page, id, search };
}

/**
 * The place in the panel, `#/page/id?search`. In the fragment it collides with no route of the node and needs no path
 * prefix.
 */
export const route = createStore(read());
addEventListener("hashchange", () => route.set(read()));

/** The address of a page, or of one thing on it, in the current namespace. */
export function link(page: string, id = "", search: Search = {}): string {
  const { namespace } = route.get().search;
  return `#/${page}${id && "/" + encodeURIComponent(id)}${queryString({ namespace, ...search })}`;
}

/** The address of a filtered list. */
export const listLink = (page: string, search: Search) => link(page, "", search);

/** The current address with other filters, on the first page unless they name a cursor. */
export function refined(changes: Search): string {
  const { page, id, search } = route.get();
  return link(page, id, { ...search, cursor: undefined, ...changes });
}

export function go(address: string, state: unknown = null) {
  if (address !== location.hash) history.pushState(state, "", address);
  route.set(read());
}
