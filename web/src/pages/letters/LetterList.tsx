import type { UseQueryResult } from "@tanstack/react-query";
import { useApi } from "../../api/queries";
import { useRights } from "../../api/session";
import type { AnswerOf } from "../../api/types";
import { inWords } from "../../lib/format";
import { link, queryString, refined, route } from "../../lib/route";
import { t } from "../../texts";
import { type Filter, Filters } from "../../ui/Filters";
import { Loaded } from "../../ui/Loaded";
import { Card, Empty, Page } from "../../ui/Page";
import { Paged, usePaging } from "../../ui/Paged";
import { Table } from "../../ui/Table";
import { Time } from "../../ui/Time";
import { Open } from "../../ui/buttons";
import { AllLetters, type LetterFilter } from "./AllLetters";
import { LetterActions } from "./LetterActions";

const FILTERS: Filter[] = [
  { name: "name", label: t.nameBeginsWith },
  { name: "class", label: t.error },
  { name: "callback", label: t.destination },
  { name: "client", label: t.client },
  { name: "task", label: t.task, rare: true },
  { name: "died_after", label: t.letters.diedAfter, time: true },
  { name: "died_before", label: t.letters.diedBefore, time: true },
];

export function LetterList() {
  const may = useRights();
  const { search } = route.use();
  const filter: LetterFilter = Object.fromEntries(FILTERS.map(({ name }) => [name, search[name]]));
  const query = useApi("get /v1/dead-letters", { ...filter, ...usePaging() }, { live: true });
  const causes = useApi("get /v1/dead-letters/groups", filter, { every: 15_000, enabled: !search.cursor });
  return (
    <Page
      title={t.deadLetters}
      actions={
        may.change() && (
          <>
            <Open label={t.letters.discardAll} dialog={<AllLetters discard filter={filter} />} />
            <Open primary label={t.letters.replayAll} dialog={<AllLetters filter={filter} />} />
          </>
        )
      }
    >
      <Filters filters={FILTERS} />
      {!search.cursor && <Causes key={queryString(filter)} query={causes} />}
      <Paged
        label={t.deadLetters}
        query={query}
        rows={(page) => page.dead_letters}
        rowKey={(letter) => letter.id}
        columns={[
          [
            t.deadLetter,
            (letter) => <a href={link("dead-letters", letter.id)}>{letter.name || <code>{letter.id}</code>}</a>,
            3.5,
          ],
          [t.letters.died, (letter) => <Time at={letter.died} />, 4.2],
          [t.error, (letter) => <span title={letter.failure?.text}>{inWords(letter.failure?.class ?? "")}</span>],
          [t.destination, (letter) => letter.callback?.url, 5.5],
        ]}
        actions={may.change() && ((letter) => <LetterActions letter={letter} />)}
        empty={<Empty text={t.letters.none} command="boomtool dlq list" />}
      />
    </Page>
  );
}

function Causes({ query }: { query: UseQueryResult<AnswerOf<"get /v1/dead-letters/groups">> }) {
  return (
    <Loaded query={query}>
      {({ groups, complete }) =>
        groups.length > 0 && (
          <Card title={t.letters.mostCommonCauses}>
            <Table
              label={t.letters.mostCommonCauses}
              rows={groups.slice(0, 10)}
              rowKey={(group) => group.class + group.callback}
              columns={[
                [
                  t.letters.count,
                  (group) => (
                    <a href={refined({ class: group.class, callback: group.callback })}>
                      {!complete && t.accuracy.at_least}
                      {t.letters.counted(group.count)}
                    </a>
                  ),
                  3,
                ],
                [
                  t.error,
                  (group) => (
                    <>
                      <span className="badge bad">{inWords(group.class)}</span>{" "}
                      {group.error.replace(`${group.callback}: `, "")}
                    </>
                  ),
                  8,
                ],
                [t.destination, (group) => group.callback, 5],
                [t.letters.latest, (group) => <Time brief at={group.last_died} />],
              ]}
            />
          </Card>
        )
      }
    </Loaded>
  );
}
