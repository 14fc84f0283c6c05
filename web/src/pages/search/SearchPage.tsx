import { useApi } from "../../api/queries";
import { usePermissions } from "../../api/session";
import type { Api } from "../../api/types";
import { link, linkWithParams, route } from "../../lib/route";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { ItemLink, titleOf } from "../../ui/ItemLink";
import { Labels } from "../../ui/Labels";
import { EmptyState, Page } from "../../ui/Page";
import { ErrorNotice, useLastError } from "../../ui/QueryView";
import { Time } from "../../ui/Time";
import { Waiting, type WaitingItem } from "../../ui/Waiting";
import { WaitingSteps } from "../workflows/steps";
import { SearchBox } from "./SearchBox";
import { describeGap, IncompleteNotice, PAGE_OF_KIND } from "./results";

const LIMIT = 100;
const LIMIT_MAX = 1000;
const POLL_MS = 10_000;
/** A run's steps need two more requests, so only this many runs show them. */
const RUNS_WITH_STEPS_MAX = 10;
const STEPS_PER_RUN = 3;

export function SearchPage() {
  const { q, limit } = route.use().search;
  return (
    <Page title={t.search.title}>
      <SearchBox initial={q} />
      {q ? <Results key={q} q={q} limit={Number(limit) || LIMIT} /> : <EmptyState text={t.search.hint} />}
    </Page>
  );
}

function Results({ q, limit }: { q: string; limit: number }) {
  const query = useApi("get /v1/search", { q, limit }, { pollMs: POLL_MS });
  const error = useLastError(query);
  const { results = [], incomplete = [] } = query.data ?? {};
  if (!query.data && !error)
    return (
      <div className="loading" aria-busy>
        {t.shell.searching}
      </div>
    );
  const withSteps = results
    .filter(({ kind, state }) => kind === "run" && (state === "running" || state === "waiting"))
    .slice(0, RUNS_WITH_STEPS_MAX);
  return (
    <>
      {error && (
        <div role="alert" className="notice bad">
          <strong>{results.length > 0 ? t.search.outdated : t.search.failed}</strong>
          <p>{error.message}</p>
        </div>
      )}
      <IncompleteNotice gaps={incomplete.map(describeGap)} />
      {results.length > 0 ? (
        <ol className="results" aria-label={t.shell.results}>
          {results.map((result) => (
            <Result key={`${result.kind} ${result.id}`} result={result} hasSteps={withSteps.includes(result)} />
          ))}
        </ol>
      ) : (
        !error && incomplete.length === 0 && <EmptyState text={`${t.noMatches} ${t.search.hint}`} />
      )}
      {results.length >= limit && limit < LIMIT_MAX && (
        <a href={linkWithParams({ limit: LIMIT_MAX })}>{t.search.showUpTo(LIMIT_MAX)}</a>
      )}
    </>
  );
}

function Result({ result, hasSteps }: { result: Api["SearchResult"]; hasSteps: boolean }) {
  const { kind, id, state, queue, error, waiting_on, cancelled_by } = result;
  const page = PAGE_OF_KIND[kind];
  const mayControl = usePermissions().change(result.client);
  const item: WaitingItem | undefined =
    page === "dead-letters"
      ? undefined
      : { resource: page, id, title: titleOf(result), state, queue, isRecurring: kind === "schedule", mayControl };
  return (
    <li>
      <div>
        <p className="result-title">
          <ItemLink page={page} item={result} />
        </p>
        <div>
          <small>{t.search.kinds[kind]}</small>{" "}
          {queue && (
            <a className="chip" href={link("queues", queue)}>
              {t.search.inQueue(queue)}
            </a>
          )}
          <Labels page="search" labels={result.labels} />
        </div>
      </div>
      <div>
        <Badge state={state} />
        <Time at={result.at} />
      </div>
      <div className="stack">
        {item && hasSteps ? (
          <RunSteps run={item} />
        ) : waiting_on ? (
          <Waiting cause={waiting_on} item={item} error={error} />
        ) : (
          <div>
            {cancelled_by && <p>{t.cancelledByClient(cancelled_by)}</p>}
            {error && <p className={kind === "run" && state === "cancelled" ? undefined : "error"}>{error}</p>}
          </div>
        )}
      </div>
    </li>
  );
}

function RunSteps({ run }: { run: WaitingItem }) {
  const useStepsIn = (state: Api["StepState"]) =>
    useApi("get /v1/runs/{id}/steps", { id: run.id, state, limit: 20 }, { pollMs: POLL_MS });
  const queries = [useStepsIn("running"), useStepsIn("waiting")];
  return (
    <div className="stack" aria-busy={queries.some((query) => query.isLoading)}>
      <WaitingSteps run={run} steps={queries.flatMap(({ data }) => data?.steps ?? [])} limit={STEPS_PER_RUN} />
      <ErrorNotice error={queries.find((query) => query.error)?.error ?? null} />
    </div>
  );
}
