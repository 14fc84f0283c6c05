import { type ReactNode, useEffect, useRef, useState } from "react";
import { sum } from "../lib/format";
import { t } from "../texts";

export type Column<Row> = [
  title: string,
  cell: (row: Row) => ReactNode,
  /** Relative to the other columns; 2 unless given. */ width?: number,
];

interface Props<Row> {
  label: string;
  rows: Row[];
  rowKey: (row: Row) => string | number;
  columns: Column<Row>[];
  actions?: ((row: Row) => ReactNode) | false;
  empty?: ReactNode;
}

function explainIfCut(cell: HTMLElement) {
  cell.title = cell.scrollWidth > cell.clientWidth ? cell.innerText : "";
}

/**
 * A table that holds still: while the pointer or the keyboard is in it, rows change in place, and none comes, goes or
 * moves.
 */
export function Table<Row>({ label, rows, rowKey, columns, actions, empty }: Props<Row>) {
  const [held, setHeld] = useState<Row[]>();
  const ref = useRef<HTMLDivElement>(null);

  // React misses that the pointer leaves if the element under it was removed.
  useEffect(() => {
    if (!held) return;
    const release = ({ target }: Event) => ref.current?.contains(target as Node) || setHeld(undefined);
    document.addEventListener("pointermove", release);
    return () => document.removeEventListener("pointermove", release);
  }, [held]);

  const current = new Map(rows.map((row) => [rowKey(row), row]));
  const shown = held ?? rows;
  if (shown.length === 0) return empty;

  const widths = [...columns.map(([, , width = 2]) => width), ...(actions ? [3.5] : [])];
  return (
    <div
      ref={ref}
      className="table"
      role="group"
      aria-label={label}
      tabIndex={0}
      onPointerMove={(event) => event.pointerType !== "touch" && setHeld(shown)}
      onPointerLeave={() => setHeld(undefined)}
      onKeyUp={(event) => event.key === "Tab" && setHeld(shown)}
      onBlur={({ currentTarget, relatedTarget }) => {
        if (!currentTarget.contains(relatedTarget) && !currentTarget.matches(":hover")) setHeld(undefined);
      }}
    >
      <table aria-label={label} style={{ minWidth: `${sum(widths) * 3.3}rem` }}>
        <colgroup>
          {widths.map((width, at) => (
            <col key={at} style={{ width: `${(100 * width) / sum(widths)}%` }} />
          ))}
        </colgroup>
        <thead>
          <tr>
            {columns.map(([title]) => (
              <th key={title} scope="col">
                {title}
              </th>
            ))}
            {actions && (
              <th scope="col">
                <span className="unseen">{t.actions}</span>
              </th>
            )}
          </tr>
        </thead>
        <tbody>
          {shown.map((before) => {
            const row = current.get(rowKey(before));
            return (
              <tr key={rowKey(before)} className={row ? undefined : "gone"}>
                {columns.map(([title, cell]) => (
                  <td key={title} onPointerEnter={(event) => explainIfCut(event.currentTarget)}>
                    {cell(row ?? before)}
                  </td>
                ))}
                {actions && <td className="row-actions">{row ? actions(row) : t.noLongerListed}</td>}
              </tr>
            );
          })}
        </tbody>
      </table>
    </div>
  );
}
