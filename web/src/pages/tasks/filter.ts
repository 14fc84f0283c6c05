import type { Api } from "../../api/types";
import { splitList } from "../../lib/format";
import { route } from "../../lib/route";
import { t } from "../../texts";
import type { Filter } from "../../ui/Filters";

export const TASK_FILTERS: Filter[] = [
  { name: "name", label: t.nameBeginsWith },
  // No index helps with this one: among many tasks, most of its pages are empty.
  { name: "name_part", label: t.nameContains, rare: true },
  { name: "label", label: t.labels, placeholder: t.labelExample },
  { name: "state", label: t.state, options: ["scheduled", "retrying", "out", "paused"] },
  { name: "client", label: t.client },
  { name: "callback", label: t.destination },
  { name: "due_after", label: t.tasks.dueAfter, time: true },
  { name: "due_before", label: t.tasks.dueBefore, time: true },
];

/** The filter in the address. The node checks its values. */
export function useTaskFilter() {
  const { name, name_part, label, state, client, callback, due_after, due_before } = route.use().search;
  return {
    name,
    name_part,
    label: splitList(label),
    state: state as Api["State"] | undefined,
    client,
    callback,
    due_after,
    due_before,
  };
}
