import type { Api } from "../../api/types";
import { route } from "../../lib/route";
import { t } from "../../texts";
import type { Filter } from "../../ui/Filters";
import { itemFilters, useItemFilter } from "../../ui/itemFilter";

export const TASK_FILTERS: Filter[] = [
  ...itemFilters(["scheduled", "queued", "running", "retrying", "paused"]),
  // No index supports this filter, so with many tasks most result pages are empty.
  { name: "name_part", label: t.nameContains, hiddenIfEmpty: true },
  { name: "callback", label: t.callback },
  { name: "due_after", label: t.tasks.dueAfter, time: true },
  { name: "due_before", label: t.tasks.dueBefore, time: true },
];

export function useTaskFilter() {
  const { name_part, callback, due_after, due_before } = route.use().search;
  return { ...useItemFilter<Api["TaskState"]>(), name_part, callback, due_after, due_before };
}
