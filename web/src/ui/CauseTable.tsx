import type { ComponentProps, ReactNode } from "react";
import type { Api } from "../api/types";
import { t } from "../texts";
import { type Column, Table } from "./Table";
import { Time } from "./Time";

interface Props<Group> extends Omit<ComponentProps<typeof Table<Group>>, "columns"> {
  /** False if the counts are lower bounds. */
  complete: boolean;
  /** The size of a group, with its noun. */
  count: (group: Group) => string;
  /** The URL of the list of a group's items. */
  href: (group: Group) => string;
  error: (group: Group) => ReactNode;
  /** Where the failures happened. */
  source: Column<Group>;
}

/** Failed jobs or dead letters, with one row per cause. */
export function CauseTable<Group extends { last_failed: Api["Timestamp"] }>(props: Props<Group>) {
  const { complete, count, href, error, source, ...table } = props;
  return (
    <Table
      {...table}
      columns={[
        [t.error, (group) => <span className="wrap">{error(group)}</span>, 4.6],
        [
          t.failures.count,
          (group) => (
            <a className="wrap" href={href(group)}>
              {!complete && t.accuracy.at_least}
              {count(group)}
            </a>
          ),
          2.1,
        ],
        source,
        [t.failures.latest, (group) => <Time brief at={group.last_failed} />, 1.7],
      ]}
    />
  );
}
