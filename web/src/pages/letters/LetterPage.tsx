import { useApi } from "../../api/queries";
import { labelTexts } from "../../lib/format";
import { link } from "../../lib/route";
import { t } from "../../texts";
import { Loaded } from "../../ui/Loaded";
import { Card, Facts, Page } from "../../ui/Page";
import { Time } from "../../ui/Time";
import { PayloadCard } from "../../ui/payload";
import { LetterActions } from "./LetterActions";

export function LetterPage({ id }: { id: string }) {
  const query = useApi("get /v1/dead-letters/{id}", { id });
  return (
    <Page
      title={query.data?.name || id}
      state="dead"
      actions={query.isSuccess && <LetterActions letter={query.data} />}
    >
      <Loaded query={query}>
        {(letter) => (
          <div className="columns">
            <Card title={t.details}>
              <Facts
                facts={[
                  [t.error, letter.failure?.text],
                  [t.destination, letter.callback?.url],
                  [
                    t.task,
                    <a href={link("tasks", letter.task)}>
                      <code>{letter.task}</code>
                    </a>,
                  ],
                  [t.due, <Time at={letter.due} />],
                  [t.letters.died, <Time at={letter.died} />],
                  [t.attempts, letter.attempts],
                  [t.client, letter.client],
                  [t.labels, labelTexts(letter.labels).join(", ")],
                  [t.letters.copy, letter.destination && `${letter.destination} · ${letter.copy}`],
                ]}
              />
            </Card>
            <PayloadCard of={letter} />
          </div>
        )}
      </Loaded>
    </Page>
  );
}
