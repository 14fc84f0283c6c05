import type { Api } from "../../api/types";
import { splitList } from "../../lib/format";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";

/** Summarizes a timetable in one line. */
export function describeTimetable({ cron, every, at = [], zone }: Api["Timetable"]): string {
  return [cron, every && t.schedules.everyInterval(every), at.length && t.schedules.fixedTimes(at.length), zone]
    .filter(Boolean)
    .join(" · ");
}

export function readTimetable(values: FormValues): Api["Timetable"] {
  const list = (name: string, separator?: string) => splitList(values.raw(name), separator);
  const every = values.text("every");
  return {
    cron: list("cron", "\n").join("; ") || undefined,
    every,
    phase: every && values.text("phase"),
    at: list("at"),
    zone: values.text("zone"),
    except_cron: values.text("except_cron"),
    except_schedules: list("except_schedules"),
    except_dates: list("except_dates"),
    dst_gap: values.choice("dst_gap"),
    dst_overlap: values.choice("dst_overlap"),
    spread: values.text("spread"),
    start: values.timestamp("start"),
    until: values.timestamp("until"),
    count: values.number("count"),
    missed: values.choice("missed"),
    missed_max: values.text("missed") === "all" ? values.number("missed_max") : undefined,
    grace: values.text("grace"),
    overlap: values.choice("overlap"),
    buffer_max: values.text("overlap") === "buffer_all" ? values.number("buffer_max") : undefined,
  };
}
