import type { Api } from "../../api/types";
import { splitList } from "../../lib/format";
import { Values } from "../../lib/values";
import { t } from "../../texts";

/** The lines of a field that holds one or several. */
export const linesOf = (lines?: string | string[] | null) => [lines ?? []].flat();

/** The timetable of a task, also of one that has only an interval. */
export function timetableOf(task: Api["Task"]): Api["Timetable"] {
  if (task.timetable || !task.every) return task.timetable ?? {};
  return {
    every: [{ interval: task.every }],
    start: task.due ?? task.first_due,
    end: task.until,
    count: task.count && task.count - task.occurrence,
    missed: task.missed ?? undefined,
    overlap: task.overlap ? "allow" : undefined,
  };
}

/** When a task comes back, in one line. */
export function ruleOf(task: Api["Task"]): string {
  const { cron, every = [], at = [], zone } = timetableOf(task);
  return [
    ...linesOf(cron),
    ...every.map(({ interval }) => t.schedules.everySpan(interval)),
    at.length && t.schedules.instants(at.length),
    zone,
  ]
    .filter(Boolean)
    .join(" · ");
}

/** What `TimetableFields` hold. An interval that stays keeps its phase. */
export function enteredTimetable(values: Values, before: Api["Timetable"]): Api["Timetable"] {
  const list = (name: string, separator?: string) => splitList(values.raw(name), separator);
  const unused = [...(before.every ?? [])];
  const withPhase = (interval: string) => {
    const at = unused.findIndex((every) => String(every.interval) === interval);
    return at < 0 ? { interval } : unused.splice(at, 1)[0]!;
  };
  return {
    cron: list("cron", "\n"),
    every: list("every").map(withPhase),
    at: list("at"),
    zone: values.text("zone"),
    except_cron: list("except_cron", ";"),
    except_schedules: list("except_schedules"),
    except_dates: list("except_dates"),
    dst_gap: values.choice("dst_gap"),
    dst_overlap: values.choice("dst_overlap"),
    spread: values.text("spread"),
    start: values.instant("start"),
    end: values.instant("end"),
    count: values.number("count"),
    missed: values.choice("missed"),
    missed_max: values.text("missed") === "all" ? values.number("missed_max") : undefined,
    grace: values.text("grace"),
    overlap: values.choice("overlap"),
    buffer_max: values.text("overlap") === "buffer_all" ? values.number("buffer_max") : undefined,
  };
}
