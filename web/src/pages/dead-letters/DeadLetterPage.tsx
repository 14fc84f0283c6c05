import { useApi } from "../../api/queries";
import { formatLabels } from "../../lib/format";
import { t } from "../../texts";
import { ItemLink } from "../../ui/ItemLink";
import { QueryView } from "../../ui/QueryView";
import { Card, Code, DetailList, Page } from "../../ui/Page";
import { Time } from "../../ui/Time";
import { PayloadCard } from "../../ui/payload";
import { DeadLetterActions } from "./DeadLetterActions";
import { DeadLetterTarget } from "./DeadLetterTarget";

export function DeadLetterPage({ id }: { id: string }) {
  const query = useApi("get /v1/dead-letters/{id}", { id });
  return (
    <Page
      title={query.data?.name || id}
      state="failed"
      actions={query.isSuccess && <DeadLetterActions deadLetter={query.data} />}
    >
      <QueryView query={query}>
        {(deadLetter) => (
          <div className="columns">
            <Card title={t.details}>
              <DetailList
                items={[
                  [t.error, deadLetter.failure?.error],
                  [t.tasks.httpStatus, deadLetter.failure?.http_status],
                  [
                    t.tasks.responseBody,
                    deadLetter.failure?.response_body && <Code value={deadLetter.failure.response_body} />,
                  ],
                  [t.target, <DeadLetterTarget deadLetter={deadLetter} />],
                  [t.task, deadLetter.task && <ItemLink page="tasks" item={{ id: deadLetter.task }} />],
                  [t.job, deadLetter.job && <ItemLink page="jobs" item={{ id: deadLetter.job }} />],
                  [t.due, <Time at={deadLetter.due} />],
                  [t.failed, <Time at={deadLetter.failed} />],
                  [t.attempts, deadLetter.attempts],
                  [t.client, deadLetter.client],
                  [t.labels, formatLabels(deadLetter.labels).join(", ")],
                  [t.deadLetters.copy, deadLetter.destination && `${deadLetter.destination} · ${deadLetter.copy}`],
                ]}
              />
            </Card>
            <PayloadCard source={deadLetter.job_template ?? deadLetter} />
          </div>
        )}
      </QueryView>
    </Page>
  );
}
