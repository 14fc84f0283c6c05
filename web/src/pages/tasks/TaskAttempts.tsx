import { useApi, useRefetchOnChange } from "../../api/queries";
import type { Api } from "../../api/types";
import { humanize } from "../../lib/format";
import { t } from "../../texts";
import { Badge } from "../../ui/Badge";
import { Elapsed } from "../../ui/Elapsed";
import { Card, Collapsible } from "../../ui/Page";
import { QueryView } from "../../ui/QueryView";
import { Table } from "../../ui/Table";
import { Time } from "../../ui/Time";

type HttpResponse = Pick<Api["AttemptFailure"], "http_status" | "response_body">;

export function ResponseBody({ http_status, response_body = "", open }: HttpResponse & { open?: boolean }) {
  return <Collapsible title={t.tasks.responseBodyOf(http_status)} text={response_body} open={open} />;
}

/** Lists the attempts of the latest occurrence that has any. */
export function TaskAttempts({ task: { id, state, attempt } }: { task: Api["Task"] }) {
  const query = useApi("get /v1/tasks/{id}/attempts", { id }, { live: true });
  useRefetchOnChange(query, `${state} ${attempt}`);
  return (
    <QueryView query={query}>
      {({ attempts }) =>
        attempts.length > 0 && (
          <Card title={t.attempts}>
            <Table
              label={t.attempts}
              rows={attempts}
              rowKey={(row) => `${row.occurrence} ${row.attempt} ${row.started}`}
              columns={[
                [t.attempt, (row) => row.attempt, 1.4],
                [t.state, (row) => <Badge state={row.state} />, 2.2],
                [t.started, (row) => <Time at={row.started} />, 4.2],
                [t.duration, (row) => (row.ended || row.state === "running") && <Elapsed {...row} />, 1.5],
                [t.tasks.httpStatus, (row) => row.http_status, 1.8],
                [t.error, (row) => <span className="wrap">{row.error ?? humanize(row.class ?? "")}</span>, 7],
              ]}
              expansion={(row) => row.response_body && <ResponseBody {...row} open={row === attempts[0]} />}
            />
          </Card>
        )
      }
    </QueryView>
  );
}
