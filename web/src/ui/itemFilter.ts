// The filters that tasks, schedules, jobs and runs have in common.
import { splitList } from "../lib/format";
import { route } from "../lib/route";
import { t } from "../texts";
import type { Filter } from "./Filters";

export const NAME_FILTER: Filter = { name: "name", label: t.name, placeholder: t.nameExample };

export const itemFilters = (states: string[]): Filter[] => [
  NAME_FILTER,
  { name: "key", label: t.key },
  { name: "label", label: t.labels, placeholder: t.labelExample },
  { name: "state", label: t.state, options: ["unfinished", "finished", ...states, "succeeded", "failed", "cancelled"] },
  { name: "client", label: t.client },
];

/** A name matches exactly unless it ends with `*`, like a label's value. */
export const nameFilter = (name?: string) =>
  name?.endsWith("*") ? { name_prefix: name.slice(0, -1) || undefined } : { name: name || undefined };

/** Reads the fields of `itemFilters` from the URL. The server validates the values. */
export function useItemFilter<State extends string>() {
  const { name, key, label, state, client } = route.use().search;
  const finished = state === "finished" ? true : state === "unfinished" ? false : undefined;
  return {
    ...nameFilter(name),
    key,
    label: splitList(label),
    state: finished === undefined ? (state as State | undefined) : undefined,
    finished,
    client,
  };
}
