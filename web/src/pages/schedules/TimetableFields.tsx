import type { Api } from "../../api/types";
import { viewerZone, zones } from "../../lib/clock";
import { t } from "../../texts";
import { Field, NumberField, Select, TextArea, TimeField } from "../../ui/fields";
import { linesOf } from "./timetable";

export function TimetableFields({ of }: { of: Api["Timetable"] }) {
  return (
    <>
      <TextArea
        label={t.schedules.cron}
        name="cron"
        rows={2}
        initial={linesOf(of.cron).join("\n")}
        hint={t.schedules.cronHint}
      />
      <div className="fields">
        <Field
          label={t.schedules.every}
          name="every"
          initial={of.every?.map((every) => every.interval).join(", ")}
          hint={t.schedules.everyHint}
        />
        <Field label={t.schedules.zone} name="zone" list="zones" initial={of.zone} />
        <datalist id="zones">
          {zones().map((zone) => (
            <option key={zone} value={zone} />
          ))}
        </datalist>
      </div>
      <details>
        <summary>{t.schedules.moreRules}</summary>
        <div className="fields">
          <Select label={t.schedules.dstGap} name="dst_gap" options={["shift", "skip"]} initial={of.dst_gap} />
          <Select
            label={t.schedules.dstOverlap}
            name="dst_overlap"
            options={["first", "both"]}
            initial={of.dst_overlap}
          />
          <Select label={t.schedules.missedRuns} name="missed" options={["once", "skip", "all"]} initial={of.missed} />
          <NumberField label={t.schedules.missedMax} name="missed_max" initial={of.missed_max} />
          <Select
            label={t.schedules.overlappingRuns}
            name="overlap"
            options={["buffer_one", "skip", "buffer_all", "allow", "cancel_previous"]}
            initial={of.overlap}
          />
          <NumberField label={t.schedules.bufferMax} name="buffer_max" initial={of.buffer_max} />
          <Field label={t.schedules.grace} name="grace" initial={of.grace} />
          <Field label={t.spread} name="spread" initial={of.spread} />
          <TimeField label={t.schedules.start} name="start" initial={of.start} hint={viewerZone.get()} />
          <TimeField label={t.schedules.end} name="end" initial={of.end} />
          <NumberField label={t.schedules.numberOfRuns} name="count" initial={of.count} />
          <Field label={t.schedules.alsoAt} name="at" initial={of.at?.join(", ")} placeholder="2030-01-01T09:00:00Z" />
          <Field
            label={t.schedules.exceptExpressions}
            name="except_cron"
            initial={linesOf(of.except_cron).join("; ")}
            hint={t.schedules.separatedBySemicolons}
          />
          <Field
            label={t.schedules.exceptSchedules}
            name="except_schedules"
            initial={of.except_schedules?.join(", ")}
          />
          <Field label={t.schedules.exceptDateLists} name="except_dates" initial={of.except_dates?.join(", ")} />
        </div>
      </details>
    </>
  );
}
