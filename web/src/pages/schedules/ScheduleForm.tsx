import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { call } from "../../api/client";
import { mustBeNew } from "../../api/mustBeNew";
import type { Api } from "../../api/types";
import { viewerZone } from "../../lib/clock";
import { labelTexts } from "../../lib/format";
import { go, link } from "../../lib/route";
import { useDebounced } from "../../lib/useDebounced";
import { Values } from "../../lib/values";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { Loaded } from "../../ui/Loaded";
import { Card } from "../../ui/Page";
import { Field } from "../../ui/fields";
import { DeliveryFields, deliveryOf } from "../tasks/delivery";
import { TimetableFields } from "./TimetableFields";
import { Upcoming } from "./Upcoming";
import { enteredTimetable, timetableOf } from "./timetable";

export function ScheduleForm({ task }: { task?: Api["Task"] }) {
  const before = task ? timetableOf(task) : { cron: ["0 9 * * MON-FRI"], zone: viewerZone.get() };
  const [draft, setDraft] = useState({ name: task?.name, timetable: before });
  const asked = useDebounced(draft);
  const preview = useQuery({
    queryKey: ["preview", asked],
    queryFn: ({ signal }) => call("post /v1/schedules/preview", {}, { ...asked, count: 10 }, { signal }),
    placeholderData: keepPreviousData,
  });

  async function submit(values: Values) {
    const name = values.raw("name").trim();
    if (!task) await mustBeNew(name, call("get /v1/schedules/{name}", { name }));
    const { payload, payload_base64, content_type, correlation_id, dead_letters } = task ?? {};
    const delivery = deliveryOf(values, task);
    await call(
      "put /v1/schedules/{name}",
      { name },
      {
        ...(!("payload_base64" in delivery) && { payload, payload_base64, content_type }),
        ...delivery,
        correlation_id,
        dead_letters,
        labels: values.raw("labels") === labels ? task?.labels : values.labels("labels"),
        timetable: enteredTimetable(values, before),
      },
    );
    go(link("schedules", name));
    return t.saved;
  }

  const labels = labelTexts(task?.labels).join(", ");
  return (
    <FormDialog
      wide
      title={task ? t.edit : t.createSchedule}
      submit={submit}
      onChange={(values) => setDraft({ name: values.text("name"), timetable: enteredTimetable(values, before) })}
    >
      <div className="columns">
        <div className="stack">
          <div className="fields">
            <Field label={t.name} name="name" initial={task?.name} readOnly={Boolean(task)} required />
            <Field label={t.labels} name="labels" initial={labels} placeholder={t.labelExample} />
          </div>
          <TimetableFields of={before} />
          <DeliveryFields task={task} />
          {task && <p className="notice warn">{t.schedules.secretsAgain}</p>}
        </div>
        <Card title={t.schedules.nextRuns}>
          <Loaded query={preview}>{(preview) => <Upcoming preview={preview} />}</Loaded>
        </Card>
      </div>
    </FormDialog>
  );
}
