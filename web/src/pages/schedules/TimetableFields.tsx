import type { Api } from "../../api/types";
import { viewerZone, zones } from "../../lib/clock";
import { splitList } from "../../lib/format";
import { t } from "../../texts";
import { Field, NumberField, Select, TextArea, TimeField } from "../../ui/fields";

export function TimetableFields({ timetable }: { timetable: Api["Timetable"] }) {
  return (
    <>
      <TextArea
        label={t.schedules.cron}
        name="cron"
        rows={2}
        initial={splitList(timetable.cron ?? "", ";").join("\n")}
        hint={t.schedules.cronHint}
      />
      <div className="fields">
        <Field label={t.schedules.every} name="every" initial={timetable.every} hint={t.schedules.everyHint} />
        <Field label={t.schedules.zone} name="zone" list="zones" initial={timetable.zone} />
        <datalist id="zones">
          {zones().map((zone) => (
            <option key={zone} value={zone} />
          ))}
        </datalist>
      </div>
      <details>
        <summary>{t.schedules.moreRules}</summary>
        <div className="fields">
          <Select label={t.schedules.dstGap} name="dst_gap" options={["shift", "skip"]} initial={timetable.dst_gap} />
          <Select
            label={t.schedules.dstOverlap}
            name="dst_overlap"
            options={["first", "both"]}
            initial={timetable.dst_overlap}
          />
          <Select
            label={t.schedules.missed}
            name="missed"
            options={["once", "skip", "all"]}
            initial={timetable.missed}
          />
          <NumberField label={t.schedules.missedMax} name="missed_max" initial={timetable.missed_max} />
          <Select
            label={t.schedules.overlap}
            name="overlap"
            options={["buffer_one", "skip", "buffer_all", "allow", "cancel_previous"]}
            initial={timetable.overlap}
          />
          <NumberField label={t.schedules.bufferMax} name="buffer_max" initial={timetable.buffer_max} />
          <Field label={t.schedules.phase} name="phase" initial={timetable.phase} />
          <Field label={t.schedules.grace} name="grace" initial={timetable.grace} />
          <Field label={t.spread} name="spread" initial={timetable.spread} />
          <TimeField label={t.schedules.start} name="start" initial={timetable.start} hint={viewerZone.get()} />
          <TimeField label={t.tasks.until} name="until" initial={timetable.until} />
          <NumberField label={t.schedules.count} name="count" initial={timetable.count} />
          <Field
            label={t.schedules.alsoAt}
            name="at"
            initial={timetable.at?.join(", ")}
            placeholder="2030-01-01T09:00:00Z"
          />
          <Field
            label={t.schedules.exceptExpressions}
            name="except_cron"
            initial={timetable.except_cron}
            hint={t.schedules.separatedBySemicolons}
          />
          <Field
            label={t.schedules.exceptSchedules}
            name="except_schedules"
            initial={timetable.except_schedules?.join(", ")}
          />
          <Field label={t.schedules.exceptDateLists} name="except_dates" initial={timetable.except_dates?.join(", ")} />
        </div>
      </details>
    </>
  );
}
