import { Fragment, type ReactNode, useEffect, useRef, useState } from "react";
import { sum } from "../lib/format";
import { t } from "../texts";

export type Column<Row> = [
  title: string,
  cell: (row: Row) => ReactNode,
  /** Relative to the other columns. Defaults to 2. */
  width?: number,
];

interface Props<Row> {
  label: string;
  rows: Row[];
  rowKey: (row: Row) => string | number;
  columns: Column<Row>[];
  actions?: ((row: Row) => ReactNode) | false;
  /** Like a column's width. */
  actionsWidth?: number;
  /** Content that spans all columns below a row. */
  expansion?: (row: Row) => ReactNode;
  empty?: ReactNode;
}

function setTooltipIfTruncated(cell: HTMLElement) {
  cell.title = cell.scrollWidth > cell.clientWidth ? cell.innerText : "";
}

/**
 * A table that freezes its row order while it has the pointer or keyboard focus. Cells still
 * update, but no row is added, removed or moved.
 */
export function Table<Row>({
  label,
  rows,
  rowKey,
  columns,
  actions,
  actionsWidth = 3.5,
  expansion,
  empty,
}: Props<Row>) {
  const [frozenRows, setFrozenRows] = useState<Row[]>();
  const ref = useRef<HTMLDivElement>(null);

  // React does not fire onPointerLeave if the element under the pointer was removed.
  useEffect(() => {
    if (!frozenRows) return;
    const unfreezeIfOutside = ({ target }: Event) => ref.current?.contains(target as Node) || setFrozenRows(undefined);
    document.addEventListener("pointermove", unfreezeIfOutside);
    return () => document.removeEventListener("pointermove", unfreezeIfOutside);
  }, [frozenRows]);

  const latestByKey = new Map(rows.map((row) => [rowKey(row), row]));
  const visibleRows = frozenRows ?? rows;
  if (visibleRows.length === 0) return empty;

  const widths = [...columns.map(([, , width = 2]) => width), ...(actions ? [actionsWidth] : [])];
  return (
    <div
      ref={ref}
      className="table"
      role="group"
      aria-label={label}
      tabIndex={0}
      onPointerMove={(event) => event.pointerType !== "touch" && setFrozenRows(visibleRows)}
      onPointerLeave={() => setFrozenRows(undefined)}
      onKeyUp={(event) => event.key === "Tab" && setFrozenRows(visibleRows)}
      onBlur={({ currentTarget, relatedTarget }) => {
        if (!currentTarget.contains(relatedTarget) && !currentTarget.matches(":hover")) setFrozenRows(undefined);
      }}
    >
      <table aria-label={label} style={{ minWidth: `${sum(widths) * 3.3}rem` }}>
        <colgroup>
          {widths.map((width, index) => (
            <col key={index} style={{ width: `${(100 * width) / sum(widths)}%` }} />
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
                <span className="visually-hidden">{t.actions}</span>
              </th>
            )}
          </tr>
        </thead>
        <tbody>
          {visibleRows.map((visibleRow) => {
            const row = latestByKey.get(rowKey(visibleRow));
            const expanded = expansion?.(row ?? visibleRow);
            return (
              <Fragment key={rowKey(visibleRow)}>
                <tr className={row ? undefined : "removed"}>
                  {columns.map(([title, cell]) => (
                    <td key={title} onPointerEnter={(event) => setTooltipIfTruncated(event.currentTarget)}>
                      {cell(row ?? visibleRow)}
                    </td>
                  ))}
                  {actions && <td className="row-actions">{row ? actions(row) : t.noLongerListed}</td>}
                </tr>
                {expanded && (
                  <tr className="expansion">
                    <td colSpan={widths.length}>{expanded}</td>
                  </tr>
                )}
              </Fragment>
            );
          })}
        </tbody>
      </table>
    </div>
  );
}
