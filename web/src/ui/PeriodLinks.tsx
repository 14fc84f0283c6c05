import { linkWithParams, route } from "../lib/route";
import { t } from "../texts";

type Period = keyof typeof t.periods;

/** The period that the URL parameter `name` selects. Defaults to the first of `periods`. */
export function usePeriod<P extends Period>(name: string, periods: readonly [P, ...P[]]): P {
  const value = route.use().search[name];
  return periods.find((period) => period === value) ?? periods[0];
}

export function PeriodLinks({ name, periods }: { name: string; periods: readonly [Period, ...Period[]] }) {
  const current = usePeriod(name, periods);
  return (
    <div className="tabs">
      {periods.map((period) => (
        <a key={period} href={linkWithParams({ [name]: period })} aria-current={period === current}>
          {t.periods[period]}
        </a>
      ))}
    </div>
  );
}
