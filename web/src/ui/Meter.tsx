import { figure } from "../lib/format";
import { t } from "../texts";

/** How much is used, with a bar if there is a limit. */
export function Meter({
  value,
  max,
  format = figure,
}: {
  value: number;
  max?: number | null;
  format?: (value: number) => string;
}) {
  if (max == null) return format(value);
  return (
    <span className="meter">
      <progress aria-hidden value={value} max={max || 1} />
      {t.partOf(format(value), format(max))}
    </span>
  );
}
