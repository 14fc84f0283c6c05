import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { call } from "../../api/client";
import { assertNameUnused } from "../../api/assertNameUnused";
import { useApi } from "../../api/queries";
import type { Api } from "../../api/types";
import { viewerZone } from "../../lib/clock";
import { formatLabels } from "../../lib/format";
import { navigate, link } from "../../lib/route";
import { useDebounced } from "../../lib/useDebounced";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { Dialog } from "../../ui/Dialog";
import { FormDialog } from "../../ui/FormDialog";
import { QueryView } from "../../ui/QueryView";
import { Card } from "../../ui/Page";
import { Field } from "../../ui/fields";
import { FailureFields, readFailureFields } from "../tasks/FailureFields";
import { DueTimes } from "./DueTimes";
import { readTarget, TargetFields } from "./TargetFields";
import { TimetableFields } from "./TimetableFields";
import { readTimetable } from "./timetable";

export function EditSchedule({ name }: { name: string }) {
  const query = useApi("get /v1/schedules/{name}", { name }, { pollMs: false });
  // The fields keep their initial values, so they must not start from a cached response.
  const [ready, setReady] = useState(false);
  if (!ready && query.isSuccess && !query.isFetching) setReady(true);
  if (ready) return <ScheduleForm schedule={query.data} />;
  return (
    <Dialog title={t.edit}>
      <QueryView query={query}>{() => <div aria-busy />}</QueryView>
    </Dialog>
  );
}

export function ScheduleForm({ schedule }: { schedule?: Api["Schedule"] }) {
  const [draft, setDraft] = useState<Api["PreviewRequest"]>();
  const debouncedDraft = useDebounced(draft);
  const preview = useQuery({
    queryKey: ["preview", debouncedDraft],
    queryFn: ({ signal }) => call("post /v1/schedules/preview", {}, { ...debouncedDraft, limit: 10 }, { signal }),
    enabled: Boolean(debouncedDraft),
    placeholderData: keepPreviousData,
  });
  const labels = formatLabels(schedule?.labels).join(", ");

  async function submit(values: FormValues) {
    const name = values.raw("name").trim();
    if (!schedule) await assertNameUnused(name, call("get /v1/schedules/{name}", { name }));
    await call(
      "put /v1/schedules/{name}",
      { name },
      {
        ...readTarget(values, schedule),
        ...readFailureFields(values, schedule),
        ...readTimetable(values),
        labels: values.raw("labels") === labels ? schedule?.labels : values.labels("labels"),
      },
    );
    navigate(link("schedules", name));
    return t.saved;
  }

  return (
    <FormDialog
      wide
      title={schedule ? t.edit : t.createSchedule}
      submit={submit}
      onChange={(values) => setDraft({ name: values.text("name"), ...readTimetable(values) })}
    >
      <div className="columns">
        <div className="stack">
          <div className="fields">
            <Field label={t.name} name="name" initial={schedule?.name} readOnly={Boolean(schedule)} required />
            <Field label={t.labels} name="labels" initial={labels} placeholder={t.labelExample} />
          </div>
          <TimetableFields timetable={schedule ?? { cron: "0 9 * * MON-FRI", zone: viewerZone.get() }} />
          <TargetFields schedule={schedule} />
          <FailureFields of={schedule} />
        </div>
        <Card title={t.schedules.nextDueTimes}>
          <QueryView query={preview}>{(preview) => <DueTimes preview={preview} />}</QueryView>
        </Card>
      </div>
    </FormDialog>
  );
}
