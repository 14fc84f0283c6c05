import type { UseQueryResult } from "@tanstack/react-query";
import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { ResponseOf } from "../../api/types";
import { humanize, splitList } from "../../lib/format";
import { queryString, linkWithParams, route } from "../../lib/route";
import { t } from "../../texts";
import { CauseTable } from "../../ui/CauseTable";
import { type Filter, Filters } from "../../ui/Filters";
import { ItemLink } from "../../ui/ItemLink";
import { QueryView } from "../../ui/QueryView";
import { Card, EmptyState, Page } from "../../ui/Page";
import { PagedTable, usePaging } from "../../ui/PagedTable";
import { Time } from "../../ui/Time";
import { DialogButton } from "../../ui/buttons";
import { callbackUrl } from "../../ui/callback";
import { NAME_FILTER, nameFilter } from "../../ui/itemFilter";
import { BulkDeadLetterForm, type DeadLetterFilter } from "./BulkDeadLetterForm";
import { DeadLetterActions } from "./DeadLetterActions";
import { DeadLetterTarget } from "./DeadLetterTarget";

const FILTERS: Filter[] = [
  NAME_FILTER,
  { name: "key", label: t.key },
  { name: "label", label: t.labels, placeholder: t.labelExample },
  { name: "class", label: t.deadLetters.failureClass },
  { name: "error", label: t.error },
  { name: "callback", label: t.callback },
  { name: "client", label: t.client },
  { name: "task", label: t.task, hiddenIfEmpty: true },
  { name: "failed_after", label: t.deadLetters.failedAfter, time: true },
  { name: "failed_before", label: t.deadLetters.failedBefore, time: true },
];

/** An error starts with the callback's origin, which has its own column. */
const withoutUrl = (error = "", url = "") => {
  const [origin = ""] = error.split(": ", 1);
  return origin.includes("://") && url.startsWith(origin) ? error.slice(origin.length + 2) : error;
};

export function DeadLetterList() {
  const can = usePermissions();
  const { search } = route.use();
  const filter: DeadLetterFilter = {
    ...Object.fromEntries(FILTERS.map(({ name }) => [name, search[name]])),
    name: undefined,
    ...nameFilter(search.name),
    label: splitList(search.label),
  };
  const query = useApi("get /v1/dead-letters", { ...filter, ...usePaging() }, { live: true });
  const causes = useApi("get /v1/dead-letters/groups", filter, { pollMs: 15_000, enabled: !search.cursor });
  return (
    <Page
      title={t.deadLettersTitle}
      actions={
        can.change() && (
          <>
            <DialogButton label={t.deadLetters.purgeAll} dialog={<BulkDeadLetterForm purge filter={filter} />} />
            <DialogButton primary label={t.deadLetters.replayAll} dialog={<BulkDeadLetterForm filter={filter} />} />
          </>
        )
      }
    >
      <Filters filters={FILTERS} />
      {!search.cursor && <Causes key={queryString(filter)} query={causes} />}
      <PagedTable
        label={t.deadLettersTitle}
        query={query}
        rows={(page) => page.dead_letters}
        rowKey={(deadLetter) => deadLetter.id}
        columns={[
          [t.deadLetter, (deadLetter) => <ItemLink page="dead-letters" item={deadLetter} />, 3],
          [t.failed, (deadLetter) => <Time at={deadLetter.failed} />, 4.2],
          [t.error, (deadLetter) => withoutUrl(deadLetter.failure?.error, callbackUrl(deadLetter.callback)), 5],
          [t.target, (deadLetter) => <DeadLetterTarget deadLetter={deadLetter} />, 4.2],
        ]}
        actionsWidth={2.4}
        actions={can.change() && ((deadLetter) => <DeadLetterActions deadLetter={deadLetter} />)}
        empty={<EmptyState text={t.deadLetters.none} command="boomtool dlq list" />}
      />
    </Page>
  );
}

function Causes({ query }: { query: UseQueryResult<ResponseOf<"get /v1/dead-letters/groups">> }) {
  return (
    <QueryView query={query}>
      {({ groups, complete }) =>
        groups.length > 0 && (
          <Card title={t.deadLetters.mostCommonCauses}>
            <CauseTable
              label={t.deadLetters.mostCommonCauses}
              rows={groups.slice(0, 10)}
              rowKey={(group) => group.example}
              complete={complete}
              count={(group) => t.deadLetters.total(group.count)}
              href={(group) => linkWithParams({ class: group.class, callback: group.callback, error: group.error })}
              error={(group) => (
                <>
                  <span className="badge bad">{humanize(group.class)}</span> {withoutUrl(group.error, group.callback)}
                </>
              )}
              source={[t.callback, (group) => <span className="wrap">{group.callback}</span>, 3]}
            />
          </Card>
        )
      }
    </QueryView>
  );
}
